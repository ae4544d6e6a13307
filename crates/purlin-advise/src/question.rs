//! The questions. Prompts, flags, the keys of the file and their help all come from these tables.

use crate::{
    facts::Facts,
    input::{InputError, normalize, suggestion},
    value::{Unit, Value},
};

/// A question about the service or about one of its data sets.
#[derive(Debug)]
pub struct Question {
    /// The key in a file, which is also the name of the flag.
    pub id: &'static str,
    /// The question in one line.
    pub prompt: &'static str,
    help: &'static str,
    pub(crate) form: Form,
    /// The condition on earlier answers under which the question applies.
    pub(crate) when: &'static str,
    /// Pairs of condition and default. The first match applies, and the last has no condition.
    pub(crate) defaults: &'static [(&'static str, &'static str)],
}

/// Pairs of a word and its meaning.
type Choices = &'static [(&'static str, &'static str)];

#[derive(Debug, Clone, Copy)]
pub(crate) enum Form {
    /// A number with its minimum and maximum, or the default if that is a word.
    Number(Unit, u64, u64),
    OneOf(Choices),
    AnyOf(Choices),
}

const SIZE: Form = Form::Number(Unit::Bytes, 1, 1 << 50);
const TIME: Form = Form::Number(Unit::Micros, 1, 600_000_000);
const RATE_MAX: u64 = 1_000_000_000;
const HAS_STATE: &str = "kind != broadcast|queue|jobs";

const SYNONYMS: Choices = &[
    ("postgresql", "postgres"),
    ("k8s", "kubernetes"),
    ("strong", "linearizable"),
    ("writable", "write"),
    ("no", "none"),
    ("nothing", "none"),
];

/// The questions about the whole service, in the order of the prompts.
pub static SERVICE_QUESTIONS: &[Question] = &[
    Question {
        id: "load",
        prompt: "Peak requests per second",
        help: "Count the whole service, at the peak that you expect within a year.",
        form: Form::Number(Unit::PerSecond, 0, RATE_MAX),
        when: "",
        defaults: &[("", "1,000")],
    },
    Question {
        id: "capacity",
        prompt: "Requests per second that one node of your service handles",
        help: "Your handlers decide this figure, so measure it. The default is only a guess.",
        form: Form::Number(Unit::PerSecond, 1, RATE_MAX),
        when: "",
        defaults: &[("", "10,000")],
    },
    Question {
        id: "nodes",
        prompt: "Number of nodes",
        help: "Count all regions. With auto, the advice computes the number.",
        form: Form::Number(Unit::Count, 1, 100_000),
        when: "",
        defaults: &[("", "auto")],
    },
    Question {
        id: "regions",
        prompt: "Number of regions",
        help: "Regions are sites that a wide-area network connects. Zones of one site are not.",
        form: Form::Number(Unit::Count, 1, 100),
        when: "",
        defaults: &[("survive = region", "3"), ("", "1")],
    },
    Question {
        id: "round-trip",
        prompt: "Round trip between the regions",
        help: "Use ping between the two regions that are farthest apart.",
        form: TIME,
        when: "regions > 1",
        defaults: &[("", "80 ms")],
    },
    Question {
        id: "survive",
        prompt: "Largest loss that the service must survive",
        help: "The remaining nodes must handle the peak load, without an operator's help.",
        form: Form::OneOf(&[
            ("none", "downtime until a restart is acceptable"),
            ("node", "one node fails or restarts"),
            ("two-nodes", "a node fails during the maintenance of another"),
            ("zone", "all nodes of one zone fail"),
            ("region", "all nodes of one region fail"),
        ]),
        when: "",
        defaults: &[
            ("zones > 1", "zone"),
            ("nodes = 1", "none"),
            ("nodes > 1", "node"),
            ("regions > 1", "node"),
            ("voters > 1", "node"),
            ("partition = read|write", "node"),
            ("load > capacity", "node"),
            ("", "none"),
        ],
    },
    Question {
        id: "zones",
        prompt: "Number of zones",
        help: "A zone is a set of machines that can fail together, such as a rack or a building.",
        form: Form::Number(Unit::Count, 1, 100),
        when: "survive = zone",
        defaults: &[("", "3")],
    },
    Question {
        id: "voters",
        prompt: "Number of Raft voters, if Raft is needed",
        help: "Give a number to check your own plan. With auto, the advice computes it.",
        form: Form::Number(Unit::Count, 1, 9),
        when: "",
        defaults: &[("", "auto")],
    },
    Question {
        id: "memory",
        prompt: "Memory per node that data may use",
        help: "Purlin holds all of its data in memory. Leave out what your own code needs.",
        form: SIZE,
        when: "",
        defaults: &[("", "2 GiB")],
    },
    Question {
        id: "infrastructure",
        prompt: "Systems that you already operate",
        help: "The advice prefers a system that you have to a higher level.",
        form: Form::AnyOf(&[
            ("none", "none of these"),
            ("postgres", "PostgreSQL, or a similar SQL database"),
            ("redis", "Redis or Valkey"),
            ("etcd", "an etcd that applications may use"),
            ("nats", "NATS with JetStream"),
            ("kafka", "Kafka, or a compatible broker"),
            ("kubernetes", "the nodes run as pods"),
        ]),
        when: "",
        defaults: &[("", "none")],
    },
    Question {
        id: "leader",
        prompt: "Task that must run on one node at a time",
        help: "Consider what happens if two copies run during a partition.",
        form: Form::OneOf(&[
            ("none", "there is no such task"),
            ("best-effort", "a second copy only wastes work, as in cache warming"),
            ("exclusive", "a second copy does damage, as in billing"),
        ]),
        when: "",
        defaults: &[("", "none")],
    },
    Question {
        id: "transactions",
        prompt: "Changes that must succeed or fail together",
        help: "Choose the widest scope that one operation needs.",
        form: Form::OneOf(&[
            ("none", "each operation changes one entry"),
            ("local", "several entries of this service"),
            ("eventual", "several services, which may each complete later"),
            ("compensated", "several services; a failure must undo the earlier steps"),
            ("atomic", "several services; a partial result must never be visible"),
        ]),
        when: "",
        defaults: &[("", "none")],
    },
    Question {
        id: "routing",
        prompt: "Routing of your own calls or keys",
        help: "Caches and supervised processes route themselves, so do not count them.",
        form: Form::OneOf(&[
            ("none", "any node handles any request alone"),
            ("direct", "nodes call each other by name"),
            ("by-key", "all requests for one key should reach the same node"),
            ("shards", "keys map to numbered shards, such as databases"),
            ("memcached", "keys must map to servers as in memcached clients"),
        ]),
        when: "",
        defaults: &[("", "none")],
    },
];

/// The questions about each data set, in the order of the prompts.
pub static DATA_QUESTIONS: &[Question] = &[
    Question {
        id: "kind",
        prompt: "Kind of data",
        help: "Describe data with different requirements as separate data sets.",
        form: Form::OneOf(&[
            ("records", "values under keys, such as orders or settings"),
            ("counter", "numbers that are added to, such as views or stock"),
            ("set", "collections, such as carts or tags"),
            ("text", "documents that several users edit"),
            ("flags", "feature flags"),
            ("locks", "exclusive access to resources"),
            ("presence", "which users or devices are connected"),
            ("processes", "one process per entity, such as a game room"),
            ("cache", "copies that can be loaded again"),
            ("broadcast", "messages that a disconnected subscriber may miss"),
            ("queue", "messages that must not be lost"),
            ("jobs", "background work that must survive a restart"),
        ]),
        when: "",
        defaults: &[("", "records")],
    },
    Question {
        id: "history",
        prompt: "Need for past changes",
        help: "An audit trail is much simpler than event sourcing.",
        form: Form::OneOf(&[
            ("none", "only the current state matters"),
            ("audit", "you must show who changed what, and when"),
            ("replay", "you must rebuild past states or new views from events"),
        ]),
        when: "kind = records|counter|set|text|flags|queue",
        defaults: &[("", "none")],
    },
    Question {
        id: "queries",
        prompt: "Queries that the data must support",
        help: "Purlin's tables have indexes and transactions, but no joins and no aggregates.",
        form: Form::OneOf(&[
            ("lookup", "by key, by an indexed field, or by a range of either"),
            ("sql", "joins, analytics or ad hoc reports"),
        ]),
        when: "kind = records",
        defaults: &[("", "lookup")],
    },
    Question {
        id: "consistency",
        prompt: "Consistency",
        help: "A rule such as \"never sell a seat twice\" needs linearizable data.",
        form: Form::OneOf(&[
            ("linearizable", "every read sees the latest write"),
            ("eventual", "reads may be stale, and concurrent writes are merged"),
        ]),
        when: HAS_STATE,
        defaults: &[
            ("kind = locks", "linearizable"),
            ("kind = records, partition != write", "linearizable"),
            ("", "eventual"),
        ],
    },
    Question {
        id: "partition",
        prompt: "Behaviour of the minority side of a partition",
        help: "Choose the least that you need from a node that cannot reach most other nodes.",
        form: Form::OneOf(&[
            ("refuse", "it may refuse reads and writes"),
            ("read", "it must serve reads, which may be stale"),
            ("write", "it must accept writes"),
        ]),
        when: "",
        defaults: &[("", "refuse")],
    },
    Question {
        id: "latency",
        prompt: "Latency budget of a write",
        help: "The budget applies on every node, in every region.",
        form: TIME,
        when: "",
        defaults: &[("", "any")],
    },
    Question {
        id: "writes",
        prompt: "Peak writes per second",
        help: "Count all nodes. Taking and releasing a lock are two writes.",
        form: Form::Number(Unit::PerSecond, 0, RATE_MAX),
        when: "kind != broadcast|queue|jobs|cache",
        defaults: &[("", "100")],
    },
    Question {
        id: "entries",
        prompt: "Number of entries",
        help: "Count the keys, set elements, connections or processes that exist at one time.",
        form: Form::Number(Unit::Count, 1, 1_000_000_000_000),
        when: "kind != broadcast|queue|jobs|cache",
        defaults: &[("kind = flags", "100"), ("", "10,000")],
    },
    Question {
        id: "size",
        prompt: "Total size",
        help: "Count one copy of all keys and values.",
        form: SIZE,
        when: HAS_STATE,
        defaults: &[("kind = flags|locks", "1 MB"), ("", "10 MB")],
    },
];

impl Question {
    /// Describes the valid answers in one line.
    #[must_use]
    pub fn accepted(&self) -> String {
        let words = |choices: Choices| Value::Words(choices.iter().map(|it| it.0).collect());
        let number = match self.form {
            Form::OneOf(choices) => return format!("one of {}", words(choices)),
            Form::AnyOf(choices) => return format!("any of {}", words(choices)),
            Form::Number(Unit::Count, ..) => "a whole number",
            Form::Number(Unit::PerSecond, ..) => "a rate such as 500, 10k or 2M/day",
            Form::Number(Unit::Micros, ..) => "a time such as 5 ms or 1.5 s",
            Form::Number(Unit::Bytes, ..) => "a size such as 200 MB or 4 GiB",
        };
        self.keyword().map_or_else(|| number.to_owned(), |word| format!("{number}, or {word}"))
    }

    /// Explains the question, with one line for each choice.
    #[must_use]
    pub fn help(&self) -> String {
        let mut text = self.help.to_owned();
        if let Form::OneOf(choices) | Form::AnyOf(choices) = self.form {
            text.extend(choices.iter().map(|(word, meaning)| format!("\n  {word:<13} {meaning}")));
        } else {
            text += &format!("\nGive {}.", self.accepted());
        }
        text
    }

    pub(crate) fn default(&self, facts: &Facts) -> &'static str {
        let found = self.defaults.iter().find(|(when, _)| facts.satisfy(when));
        found.expect("the last default has no condition").1
    }

    /// Returns the word that a numeric question accepts instead of a number.
    fn keyword(&self) -> Option<&'static str> {
        self.defaults.iter().map(|it| it.1).find(|text| text.starts_with(char::is_alphabetic))
    }

    pub(crate) fn parse(&self, text: &str) -> Result<Value, InputError> {
        let invalid = |expected: String, hint: &str| {
            InputError(format!("{} must be {expected}, not {:?}{hint}", self.id, text.trim()))
        };
        let choose = |choices: Choices, word: &str| {
            let word = normalize(word);
            let word = SYNONYMS.iter().find(|it| it.0 == word).map_or(&*word, |it| it.1);
            let mut known = choices.iter().map(|it| it.0);
            let found = known.clone().find(|known| *known == word);
            found.ok_or_else(|| invalid(self.accepted(), &suggestion(word, &mut known)))
        };
        let text = text.trim().to_lowercase();
        match self.form {
            Form::OneOf(choices) => choose(choices, &text).map(Value::word),
            Form::AnyOf(choices) => {
                let mut words = Vec::new();
                for word in text.split([',', ' ']).filter(|word| !word.is_empty()) {
                    let word = choose(choices, word)?;
                    if word != "none" && !words.contains(&word) {
                        words.push(word);
                    }
                }
                Ok(Value::Words(words))
            }
            Form::Number(unit, min, max) => match (unit.parse(&text), self.keyword()) {
                (Some(number), _) if (min..=max).contains(&number) => {
                    Ok(Value::Number(number, unit))
                }
                (Some(_), _) => {
                    let [min, max] = [min, max].map(|bound| Value::Number(bound, unit));
                    Err(invalid(format!("between {min} and {max}"), ""))
                }
                (None, Some(word)) if word == text => Ok(Value::word(word)),
                (None, _) => Err(invalid(self.accepted(), "")),
            },
        }
    }
}
