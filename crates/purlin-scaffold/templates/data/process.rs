//! State in one process of this node. It handles one message at a time, and a restart empties it.

use std::collections::BTreeMap;

use purlin::{
    Node,
    process::{ChildSpec, Processes, SpawnOptions, Strategy, SupervisorSpec},
};

use crate::{DataSet, Error, Result};

const ENTRIES_MAX: usize = 10_000;

struct State {
    entries: BTreeMap<String, String>,
    entries_max: usize,
}

#[purlin::server]
impl State {
    #[init]
    fn new(entries_max: usize) -> Self {
        Self { entries: BTreeMap::new(), entries_max }
    }

    #[call]
    fn set(&mut self, key: String, value: String) -> bool {
        let fits = self.entries.len() < self.entries_max || self.entries.contains_key(&key);
        if fits {
            self.entries.insert(key, value);
        }
        fits
    }

    #[call]
    fn get(&mut self, key: String) -> Option<String> {
        self.entries.get(&key).cloned()
    }
}

pub struct Store(Processes);

impl Store {
    /// A restarted process has a new handle, so look it up for each request.
    fn state(&self) -> Result<StateHandle> {
        let process = self.0.whereis::<State>(Self::NAME);
        process.map(StateHandle::from).ok_or_else(|| Error::not_done("the process is restarting"))
    }
}

impl DataSet for Store {
    const NAME: &str = "__NAME__";

    async fn open(node: &Node) -> Result<Self> {
        let child = ChildSpec::remote_server::<State>(Self::NAME, || ENTRIES_MAX)
            .options(SpawnOptions::named(Self::NAME));
        node.processes()
            .supervise(SupervisorSpec::new(Strategy::OneForOne).child(child))
            .await
            .map_err(Error::not_done)?;
        Ok(Self(node.processes().clone()))
    }

    async fn write(&self, key: String, value: String) -> Result<String> {
        let is_stored = self
            .state()?
            .set(key.clone(), value)
            .await
            .map_err(|it| Error::new(it.outcome(), it))?;
        is_stored.then_some(key).ok_or_else(|| Error::not_done("the process is full"))
    }

    async fn read(&self, key: String) -> Result<Option<String>> {
        self.state()?.get(key).await.map_err(Error::not_done)
    }
}
