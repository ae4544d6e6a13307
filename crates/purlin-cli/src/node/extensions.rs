//! What an application adds to the nodes that its binary runs.

use std::fmt;

use purlin::{NodeBuilder, Sources, host::Capability};
use purlin_server::module::Module;

/// The application's capabilities and HTTP modules.
#[derive(Default)]
pub(crate) struct Extensions {
    sources: Sources,
    capabilities: Vec<Box<dyn Fn(NodeBuilder) -> NodeBuilder>>,
    modules: Vec<Box<dyn Fn() -> Module>>,
}

impl Extensions {
    pub(crate) fn add_capability<C: Capability>(&mut self, create: impl Fn() -> C + 'static) {
        self.sources = std::mem::take(&mut self.sources).capability::<C>();
        self.capabilities.push(Box::new(move |builder| builder.capability(create())));
    }

    pub(crate) fn add_module(&mut self, create: impl Fn() -> Module + 'static) {
        self.modules.push(Box::new(create));
    }

    /// Returns sources that set nothing, and accept the keys of the added capabilities.
    pub(crate) fn sources(&self) -> &Sources {
        &self.sources
    }

    /// Registers the added capabilities with `builder`.
    pub(super) fn register(&self, builder: NodeBuilder) -> NodeBuilder {
        self.capabilities.iter().fold(builder, |builder, register| register(builder))
    }

    pub(super) fn modules(&self) -> impl Iterator<Item = Module> {
        self.modules.iter().map(|create| create())
    }
}

impl fmt::Debug for Extensions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Extensions").field("sources", &self.sources).finish_non_exhaustive()
    }
}
