//! One process for each key, on any node. It moves with its state in a drain, and starts empty after a crash.
//! In a partition, each side can run a copy.

use purlin::{
    Node,
    deploy::Shape,
    supervisor::{Kind, KindError, StartContext, Supervisor},
};

use crate::{DataSet, Error, Result};

struct Entity(Option<String>);

#[purlin::server]
impl Entity {
    #[init]
    fn new(value: Option<String>) -> Self {
        Self(value)
    }

    #[call]
    fn set(&mut self, value: String) {
        self.0 = Some(value);
    }

    #[call]
    fn get(&mut self) -> Option<String> {
        self.0.clone()
    }
}

/// Says how to start an entity, and which state to hand off when it moves.
struct Entities;

impl Kind for Entities {
    const NAME: &'static str = "__NAME__";
    type Server = Entity;
    type Args = ();
    type State = String;

    fn args(
        &self,
        (): (),
        start: StartContext<String>,
    ) -> std::result::Result<Option<String>, KindError> {
        Ok(start.state)
    }

    fn hand_off(&self, entity: &mut Entity) -> Option<String> {
        entity.0.clone()
    }
}

pub struct Store(Supervisor);

impl Store {
    fn entity(&self, key: &str) -> EntityHandle {
        self.0.actor::<Entities>(key).address().into()
    }
}

impl DataSet for Store {
    const NAME: &str = "__NAME__";

    fn shapes() -> Vec<Shape> {
        vec![Shape::server::<Entity>(), Shape::message::<<Entities as Kind>::State>("state")]
    }

    async fn open(node: &Node) -> Result<Self> {
        let supervisor = node.supervisor(Self::NAME).map_err(Error::not_done)?;
        supervisor.register_kind(Entities).map_err(Error::not_done)?;
        Ok(Self(supervisor))
    }

    async fn write(&self, key: String, value: String) -> Result<String> {
        self.entity(&key).set(value).await.map_err(|it| Error::new(it.outcome(), it))?;
        Ok(key)
    }

    async fn read(&self, key: String) -> Result<Option<String>> {
        self.entity(&key).get().await.map_err(Error::not_done)
    }
}
// shape: [Entity::get] message, version 1
// shape: . = a struct
// shape:
// shape: [Entity::set] message, version 1
// shape: . = a struct
// shape: .value = text
// shape:
// shape: [reply of Entity::get] message, version 1
// shape: . = optional text
// shape:
// shape: [reply of Entity::set] message, version 1
// shape: . = ()
// shape:
// shape: [state] message, version 1
// shape: . = text
