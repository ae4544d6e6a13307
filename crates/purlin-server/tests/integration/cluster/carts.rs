//! Carts, as processes and as children of a supervisor.

use purlin::supervisor::{Kind, KindError, StartContext};

pub(crate) struct Cart;

#[purlin::server]
impl Cart {
    #[init]
    fn open() -> Self {
        Self
    }

    #[summary]
    fn summary(&self) -> String {
        "three apples".to_owned()
    }

    #[cast]
    fn clear(&mut self) {}
}

pub(crate) struct Carts;

impl Kind for Carts {
    const NAME: &'static str = "cart";
    type Server = Cart;
    type Args = ();
    type State = ();

    fn args(&self, (): (), _birth: StartContext<()>) -> Result<(), KindError> {
        Ok(())
    }
}
