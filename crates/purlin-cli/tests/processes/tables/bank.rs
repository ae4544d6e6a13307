//! A bank keeps its sum and its acknowledged transfers through killed nodes, partitions and a restore.

use std::{
    collections::BTreeSet,
    fs,
    hash::{BuildHasher as _, RandomState},
    sync::{Arc, Mutex},
    time::Duration,
};

use nix::sys::signal::Signal;
use purlin_api::tables::{Get, RowOperation, TableRow, TableTransaction, Transact};
use purlin_client::{Client, Error, Request};
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use crate::support::{Cluster, Sandbox, TIMEOUT, get_json, wait_until_or};

const ACCOUNTS: u64 = 1_000;
const OPENING_BALANCE: i64 = 100;
const GROUP: &str = "purlin.tables.default";
/// A client on the minority side gives up after this time, and starts another transfer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// The ids of the acknowledged transfers.
type Acknowledged = Arc<Mutex<BTreeSet<String>>>;

/// `PURLIN_KILL_ROUNDS` sets the number of rounds. Each isolates the leader, and then kills one, two
/// or all nodes.
#[test]
fn a_bank_keeps_its_sum_and_transfers_through_kills_and_partitions() {
    let rounds = std::env::var("PURLIN_KILL_ROUNDS").map_or(2, |it| it.parse::<u32>().unwrap());
    let mut cluster = Cluster::start_with(Sandbox::new(), 3, &["--allow-chaos"]);
    let bank = Bank::open(&cluster);
    for round in 0..rounds {
        bank.wait_for_transfers(&cluster);
        let isolated = isolate_leader(&cluster, || {
            bank.wait_for_transfers(&cluster);
            (1..=3).for_each(|node| assert_sum(&cluster, node, "stale"));
        });
        let mask = random(7) + 1;
        let killed: Vec<u16> = (1..=3).filter(|node| mask >> (node - 1) & 1 == 1).collect();
        println!("round {round} isolated {isolated}, and kills {killed:?}");
        killed.iter().for_each(|&node| cluster.signal(node, Signal::SIGKILL));
        if killed.len() == 1 {
            bank.wait_for_transfers(&cluster);
        }
        killed.iter().for_each(|&node| cluster.start_node(node));
        (1..=3).for_each(|node| assert_sum(&cluster, node, "linearizable"));
    }
    bank.wait_for_transfers(&cluster);
    let acknowledged = bank.close();
    println!("{} transfers were acknowledged", acknowledged.len());
    (1..=3).for_each(|node| audit(&cluster, node, &acknowledged));
}

#[test]
fn a_backup_during_transfers_restores_the_exact_sum() {
    let (old, new) = (Cluster::start(1), Cluster::start(1));
    let (bank, file) = (Bank::open(&old), old.sandbox.path("backup"));
    bank.wait_for_transfers(&old);
    let acknowledged = bank.acknowledged.lock().unwrap().clone();
    let report = old.run_ok(1, &["backup", file.to_str().unwrap()]);
    assert!(!report.contains(GROUP), "the group is not omitted: {report}");
    bank.close();
    new.run_ok(1, &["restore", file.to_str().unwrap()]);
    audit(&new, 1, &acknowledged);
}

/// The tables `accounts` and `transfers`, and six clients that transfer money.
struct Bank {
    clients: Runtime,
    acknowledged: Acknowledged,
}

impl Bank {
    fn open(cluster: &Cluster) -> Self {
        let user = &cluster.sandbox;
        let rows: String = (0..ACCOUNTS).map(|id| format!("{id},{OPENING_BALANCE}\n")).collect();
        fs::write(user.path("accounts.csv"), format!("id,balance\n{rows}")).unwrap();
        user.expect_exit(0, "table create accounts --key id --index balance");
        user.expect_exit(0, "table create transfers --key id");
        user.expect_exit(0, "table import accounts accounts.csv");
        let bank = Self { clients: Runtime::new().unwrap(), acknowledged: Arc::default() };
        for number in 0..6 {
            let client =
                Client::builder([cluster.url(number % cluster.nodes + 1)]).build().unwrap();
            bank.clients.spawn(transfer_for_ever(client, number, Arc::clone(&bank.acknowledged)));
        }
        bank
    }

    fn wait_for_transfers(&self, cluster: &Cluster) {
        let count = || self.acknowledged.lock().unwrap().len();
        let wanted = count() + 30;
        let poll = || (count() >= wanted).then_some(());
        wait_until_or("transfers are acknowledged", TIMEOUT, poll, || cluster.logs());
    }

    fn close(self) -> BTreeSet<String> {
        drop(self.clients);
        self.acknowledged.lock().unwrap().clone()
    }
}

async fn transfer_for_ever(client: Client, number: u16, acknowledged: Acknowledged) {
    for count in 0..u64::MAX {
        let id = format!("{number}-{count}");
        match transfer(&client, &id).await {
            Ok(()) => drop(acknowledged.lock().unwrap().insert(id)),
            Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
        }
    }
}

/// Moves money between two accounts and records the transfer, in one transaction.
async fn transfer(client: &Client, id: &str) -> Result<(), Error> {
    // Half of the transfers use the same ten accounts, so that they conflict.
    let among = if random(2) == 0 { 10 } else { ACCOUNTS };
    let (from, amount) = (random(among), random(50).cast_signed() + 1);
    let to = (from + 1 + random(among - 1)) % among;
    let record = json!({ "id": id, "from": from, "to": to, "amount": amount });
    let mut operations = vec![RowOperation::put("transfers", record.to_string())];
    for (account, change) in [(from, -amount), (to, amount)] {
        let get = Request::to(Get::new("accounts").key_json(account.to_string()), ());
        let found: TableRow = client.send(get.timeout(REQUEST_TIMEOUT)).await?.json()?;
        let balance = balance(&serde_json::from_str(&found.row).unwrap()) + change;
        let row = json!({ "id": account, "balance": balance }).to_string();
        operations.push(RowOperation::put("accounts", row).if_revision(found.revision));
    }
    let commit = Request::to(Transact::new(), &TableTransaction::new(operations));
    client.send(commit.timeout(REQUEST_TIMEOUT)).await.map(drop)
}

/// Partitions the leader of the tables from the other nodes, runs `during`, and heals the partition.
/// Returns the name of that leader.
fn isolate_leader(cluster: &Cluster, during: impl FnOnce()) -> String {
    let user = &cluster.sandbox;
    let find_leader = || {
        let report = get_json(cluster.http_port, "/v1/raft/groups")?;
        let group = report["groups"].as_array()?.iter().find(|it| it["name"] == GROUP)?;
        group["leader"].as_str().map(str::to_owned)
    };
    let leader = wait_until_or("the tables have a leader", TIMEOUT, find_leader, || cluster.logs());
    let experiment = format!(
        "steady_state = {{ probes = 'members', tolerate = '9m' }}\n\
         [[fault]]\nkind = 'partition'\ntarget = '{leader}'\nfor = '9m'"
    );
    fs::write(user.path("isolate.toml"), experiment).unwrap();
    let other = if leader == "n1" { 2 } else { 1 };
    let start =
        || user.spawn(&format!("--node {} chaos run isolate.toml --force", cluster.url(other)));
    let mut driver = start();
    let is_isolated = || {
        // A run is refused while a restarted node is still joining.
        if driver.0.try_wait().unwrap().is_some() {
            driver = start();
        }
        let status = get_json(cluster.http_port + other - 1, "/v1/chaos")?;
        status["members"]
            .as_array()?
            .iter()
            .any(|it| it["agent"]["is_target"] == true)
            .then_some(())
    };
    wait_until_or("the leader is isolated", TIMEOUT, is_isolated, || cluster.logs());
    during();
    drop(driver);
    user.wait_for_output(&format!("--node {} chaos heal", cluster.url(other)), "");
    leader
}

/// Returns all rows of `table`, and the revision of their first page.
fn read(cluster: &Cluster, node: u16, table: &str, options: &str) -> (Vec<Value>, Value) {
    let (mut rows, mut after, mut revision) = (Vec::new(), String::new(), None);
    loop {
        let path = format!("/v1/tables/{table}/rows?limit=10000&{options}{after}");
        let poll = || get_json(cluster.http_port + node - 1, &path);
        let page = wait_until_or(&format!("n{node} reads"), TIMEOUT, poll, || cluster.logs());
        rows.extend_from_slice(page["rows"].as_array().unwrap());
        let revision = revision.get_or_insert_with(|| page["revision"].clone());
        let Some(next) = page["next"].as_str() else { return (rows, revision.clone()) };
        after = format!("&after={}", purlin_client::segment(next));
    }
}

/// One page holds all accounts, so it is a snapshot even during transfers. It is read through the index.
fn assert_sum(cluster: &Cluster, node: u16, mode: &str) {
    let (accounts, _) = read(cluster, node, "accounts", &format!("by=balance&read={mode}"));
    let found = (accounts.len() as u64, accounts.iter().map(balance).sum::<i64>());
    assert_eq!(found, (ACCOUNTS, ACCOUNTS.cast_signed() * OPENING_BALANCE), "{mode} on n{node}");
}

/// Asserts that `node` has the acknowledged transfers, and that its transfers explain each balance.
fn audit(cluster: &Cluster, node: u16, acknowledged: &BTreeSet<String>) {
    assert_sum(cluster, node, "linearizable");
    // A transfer of a closed client may still commit between the two reads.
    let read_both = || {
        let (transfers, before) = read(cluster, node, "transfers", "read=linearizable");
        let (accounts, after) = read(cluster, node, "accounts", "read=linearizable");
        (before == after).then_some((transfers, accounts))
    };
    let (transfers, accounts) = wait_until_or("writes end", TIMEOUT, read_both, || cluster.logs());
    let stored: BTreeSet<_> = transfers.iter().map(|it| it["id"].as_str().unwrap()).collect();
    let lost: Vec<_> = acknowledged.iter().filter(|id| !stored.contains(id.as_str())).collect();
    assert!(lost.is_empty(), "n{node} lost {lost:?}");
    let mut expected = vec![OPENING_BALANCE; accounts.len()];
    for transfer in &transfers {
        for (field, sign) in [("from", -1), ("to", 1)] {
            let account = usize::try_from(transfer[field].as_u64().unwrap()).unwrap();
            expected[account] += sign * transfer["amount"].as_i64().unwrap();
        }
    }
    assert_eq!(accounts.iter().map(balance).collect::<Vec<_>>(), expected, "on n{node}");
}

fn balance(account: &Value) -> i64 {
    account["balance"].as_i64().unwrap()
}

fn random(below: u64) -> u64 {
    RandomState::new().hash_one(0) % below
}
