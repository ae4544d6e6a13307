//! Reads the facts of one BEAM node. Each function is part of OTP, and changes nothing.

use std::{collections::BTreeMap, time::Instant};

use purlin_beam::{Atom, Beam, BeamError, Charlist, Term};

use super::super::now;

pub(super) const MAILBOX_LONG: u64 = 1_000;
const BATCH_PROCESSES: usize = 5_000;
/// `&:erlang.process_info/2`, so that one request reads a batch of processes.
const PROCESS_INFO: &[u8] = b"\x83qw\x06erlangw\x0cprocess_infoa\x02";

pub(super) type Read<T> = Result<T, BeamError>;

#[derive(Debug, Clone)]
pub(super) struct Facts {
    pub(super) name: String,
    pub(super) listed: Vec<String>,
    /// The process of each name in `:global`.
    pub(super) global: Read<BTreeMap<String, String>>,
    /// `db_nodes` and `running_db_nodes`, if Mnesia runs.
    pub(super) mnesia: Read<Option<[Vec<String>; 2]>>,
    /// The least and the greatest possible offset from this host's clock, in milliseconds.
    pub(super) clock: Read<(i128, i128)>,
    /// The longest of the long mailboxes, each with its process.
    pub(super) mailboxes: Read<Vec<(u64, String)>>,
    pub(super) has_tls: Read<bool>,
}

struct Reader<'a>(&'a Beam, &'a str);

impl Facts {
    pub(super) async fn read(beam: &Beam, name: String, listed: Vec<String>) -> Self {
        let it = Reader(beam, &name);
        let (global, mnesia, clock) = (it.global().await, it.mnesia().await, it.clock().await);
        let (mailboxes, has_tls) = (it.mailboxes().await, it.has_tls().await);
        Self { name, listed, global, mnesia, clock, mailboxes, has_tls }
    }
}

impl Reader<'_> {
    async fn call<R: serde::de::DeserializeOwned, const N: usize>(
        &self,
        function: &str,
        arguments: [Term; N],
    ) -> Read<R> {
        let (module, function) = function.split_once(':').expect("each is written as in Erlang");
        self.0.rpc(self.1, module, function, &Term::tuple(arguments)).await
    }

    async fn global(&self) -> Read<BTreeMap<String, String>> {
        let rows: Vec<Term> = self.call("ets:tab2list", [Term::atom("global_names")]).await?;
        let entry = |row: &Term| match row {
            Term::Tuple(row) => Some((row.first()?.to_string(), row.get(1)?.to_string())),
            _ => None,
        };
        Ok(rows.iter().filter_map(entry).collect())
    }

    async fn mnesia(&self) -> Read<Option<[Vec<String>; 2]>> {
        // A call would load the module, so its supervisor is looked up first.
        let Term::Pid(_) = self.call("erlang:whereis", [Term::atom("mnesia_sup")]).await? else {
            return Ok(None);
        };
        let list = async |item| -> Read<Vec<String>> {
            let nodes: Vec<Atom> = self.call("mnesia:system_info", [Term::atom(item)]).await?;
            Ok(nodes.into_iter().map(|it| it.0).collect())
        };
        Ok(Some([list("db_nodes").await?, list("running_db_nodes").await?]))
    }

    async fn clock(&self) -> Read<(i128, i128)> {
        let (mut least, mut greatest) = (i128::MIN, i128::MAX);
        for _ in 0..3 {
            let (sent, start) = (i128::from(now().as_millis()), Instant::now());
            let time: i64 = self.call("os:system_time", [Term::atom("millisecond")]).await?;
            let offset = i128::from(time) - sent;
            (least, greatest) = (
                least.max(offset - start.elapsed().as_millis().cast_signed()),
                greatest.min(offset),
            );
        }
        Ok((least, greatest))
    }

    async fn mailboxes(&self) -> Read<Vec<(u64, String)>> {
        let (all, mut long): (Vec<Term>, _) =
            (self.call("erlang:processes", []).await?, Vec::new());
        for batch in all.chunks(BATCH_PROCESSES) {
            let items = Term::List(vec![Term::atom("message_queue_len"); batch.len()]);
            let arguments = [Term::from_bytes(PROCESS_INFO)?, Term::List(batch.to_vec()), items];
            let lengths: Vec<Term> = self.call("lists:zipwith", arguments).await?;
            // A process that has exited yields `:undefined`.
            let lengths =
                lengths.into_iter().map(|it| it.into_value().map_or(0, |(Atom(_), length)| length));
            long.extend(lengths.zip(batch).filter(|it| it.0 >= MAILBOX_LONG));
        }
        long.sort_by_key(|it| std::cmp::Reverse(it.0));
        let mut named = Vec::new();
        for (length, pid) in long.into_iter().take(5) {
            let name: Term = self
                .call("erlang:process_info", [pid.clone(), Term::atom("registered_name")])
                .await?;
            named.push((
                length,
                name.into_value().map_or_else(|_| pid.clone(), |(Atom(_), name)| name).to_string(),
            ));
        }
        Ok(named)
    }

    async fn has_tls(&self) -> Read<bool> {
        let argument: Term = self.call("init:get_argument", [Term::atom("proto_dist")]).await?;
        let protocols =
            argument.into_value().map(|(Atom(_), all): (_, Vec<Vec<Charlist>>)| all.concat());
        Ok(protocols.is_ok_and(|all| all.iter().all(|it| it.0.contains("tls"))))
    }
}
