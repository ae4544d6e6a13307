//! The process argument of registrations, joins and presences.

use std::borrow::Cow;

use purlin_process::AnyProcess;

/// A process of this node, by value or by reference, typed or not.
#[derive(Debug)]
pub struct LocalProcess<'a>(pub(crate) Cow<'a, AnyProcess>);

impl<'a> From<&'a AnyProcess> for LocalProcess<'a> {
    fn from(process: &'a AnyProcess) -> Self {
        Self(Cow::Borrowed(process))
    }
}

impl From<AnyProcess> for LocalProcess<'_> {
    fn from(process: AnyProcess) -> Self {
        Self(Cow::Owned(process))
    }
}

impl<S: purlin_process::Server> From<&purlin_process::ProcessRef<S>> for LocalProcess<'_> {
    fn from(process: &purlin_process::ProcessRef<S>) -> Self {
        AnyProcess::from(process).into()
    }
}
