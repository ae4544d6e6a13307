//! The lists that the shop keeps outside the Raft groups of its cluster. Each holds numbers, and only grows.

use std::collections::BTreeSet;

use purlin::{
    Node,
    programs::ExecSpec,
    replica::{flag::Flag, flags::Reason},
    supervisor::{
        ChildOptions, ChildStatus, Kind, KindError, StartContext, Supervisor,
        placement::Constraints,
    },
};
use serde::{Deserialize, Serialize};

use super::{
    Failure, TENANT,
    routes::{Refusal, Reply},
};

const WISHES: &str = "wishes";
/// More entries than a run adds to one list.
const ENTRIES_MAX: usize = 1_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum List {
    /// The elements of a replicated set.
    Wishes,
    /// Flags.
    Promotions,
    /// The children of a supervisor.
    Tills,
    /// Programs.
    Printers,
    /// The keys of a tenant.
    Invoices,
}

struct Till(u64);

#[purlin::server]
impl Till {
    #[init]
    fn open(number: u64) -> Self {
        Self(number)
    }

    #[call]
    fn number(&self) -> u64 {
        self.0
    }
}

struct Tills;

impl Kind for Tills {
    const NAME: &'static str = "till";
    type Server = Till;
    type Args = u64;
    type State = ();

    fn args(&self, number: u64, _: StartContext<()>) -> Result<u64, KindError> {
        Ok(number)
    }
}

pub(super) struct Lists {
    node: Node,
    tills: Supervisor,
}

macro_rules! or_refuse {
    ($result:expr) => {
        $result.map(drop).map_err(|error| Refusal::new(error.outcome(), error))
    };
}

impl Lists {
    pub(super) fn open(node: &Node) -> Result<Self, Failure> {
        let tills = node.supervisor("tills")?;
        tills.register_kind(Tills)?;
        Ok(Self { node: node.clone(), tills })
    }

    pub(super) async fn add(&self, list: List, number: u64) -> Reply<()> {
        let (node, name) = (&self.node, number.to_string());
        match list {
            List::Wishes => {
                or_refuse!(node.crdt().set(WISHES).and_then(|set| set.insert(name)))?;
                node.crdt().persisted().await.map_err(Refusal::unknown)
            }
            List::Promotions => {
                let reason = Reason { who: "the shop".to_owned(), why: "a promotion".to_owned() };
                or_refuse!(node.flags().define(&name, Flag::default(), &reason))?;
                node.flags().set().persisted().await.map_err(Refusal::unknown)
            }
            List::Tills => {
                let options = ChildOptions::default();
                or_refuse!(self.tills.start_child::<Tills>(&name, &number, options).await)
            }
            List::Printers => {
                let spec = ExecSpec::new("sleep").args(["1d"]);
                or_refuse!(node.programs().run(&name, spec, Constraints::default()).await)
            }
            List::Invoices => or_refuse!(node.cells().tenant(TENANT).put(&name, "paid").await),
        }
    }

    /// Returns the entries that this node sees. Tills and printers count only while they run.
    pub(super) async fn read(&self, list: List) -> Result<BTreeSet<u64>, Failure> {
        let node = &self.node;
        let running = |supervisor: &Supervisor| {
            let children = supervisor.list("", None, ENTRIES_MAX).into_iter();
            let running = children.filter(|it| matches!(it.status, ChildStatus::Running(_)));
            running.map(|it| it.child.id.to_string()).collect()
        };
        let names: Vec<String> = match list {
            List::Wishes => {
                let elements = node.crdt().set(WISHES)?.elements(None, ENTRIES_MAX);
                elements.iter().map(|it| String::from_utf8_lossy(it).into_owned()).collect()
            }
            List::Promotions => {
                node.flags().list("", None, ENTRIES_MAX).iter().map(|it| it.name.clone()).collect()
            }
            List::Tills => running(&self.tills),
            List::Printers => running(node.programs().supervisor()),
            List::Invoices => {
                let entries = node.cells().tenant(TENANT).scan("", None, ENTRIES_MAX).await?;
                entries.into_iter().map(|it| it.key).collect()
            }
        };
        Ok(names.iter().map(|name| name.parse()).collect::<Result<_, _>>()?)
    }
}
