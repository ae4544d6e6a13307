//! The methods that a node serves to cells, its own included.

use std::{collections::BTreeMap, fmt, sync::Arc};

use futures_util::future::BoxFuture;
use minicbor::{Decode, Encode, bytes::ByteVec};
use parking_lot::Mutex;

use crate::{CellError, wire::Invocation};

/// Marks the members that serve any method, so that a gateway need not ask the others.
pub(crate) const LABEL: &str = "purlin.cells.methods";
/// The most bytes of a request, and of a reply.
pub(crate) const BODY_BYTES_MAX: usize = 256 << 10;

/// The cell that answers a call.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[non_exhaustive]
pub enum Route {
    /// The home of this tenant, while it holds its lease.
    #[n(0)]
    Home(#[n(0)] String),
    /// This cell if it serves the method, or else the reachable cell with the shortest round trip that does.
    #[n(1)]
    Nearest,
    /// The cell with this name.
    #[n(2)]
    Cell(#[n(0)] String),
}

/// Where a call comes from.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Caller {
    /// The calling cell.
    pub cell: String,
    /// With [`Route::Home`], the tenant and the epoch of its home. The home may change while the handler
    /// runs, so pass the epoch to other systems as a fencing token.
    pub tenant: Option<(String, u64)>,
}

pub(crate) type Handler =
    Arc<dyn Fn(Caller, &[u8]) -> BoxFuture<'static, Result<Vec<u8>, CellError>> + Send + Sync>;

#[derive(Default)]
pub(crate) struct Methods(Mutex<BTreeMap<&'static str, Handler>>);

impl Methods {
    pub(crate) fn add(&self, name: &'static str, handler: Handler) -> Result<(), CellError> {
        let mut handlers = self.0.lock();
        if handlers.contains_key(name) {
            return Err(CellError::Invalid(format!("this node already serves {name}")));
        }
        handlers.insert(name, handler);
        Ok(())
    }

    /// Drops the handlers, which may own the node.
    pub(crate) fn clear(&self) {
        drop(std::mem::take(&mut *self.0.lock()));
    }

    /// Returns `None` if this node does not serve the method.
    pub(crate) async fn invoke(&self, call: &Invocation) -> Option<Result<ByteVec, CellError>> {
        let handler = self.0.lock().get(call.method.as_str()).cloned()?;
        let caller = Caller { cell: call.cell.clone(), tenant: call.tenant.clone() };
        Some(handler(caller, &call.body).await.map(ByteVec::from))
    }
}

impl fmt::Debug for Methods {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.0.lock().keys()).finish()
    }
}
