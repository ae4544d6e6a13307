//! Tests tables on real nodes. `tables_isolation` covers anomalies, and the simulator covers faults.

use std::time::Duration;

use futures_util::TryStreamExt as _;
use purlin::{
    LocalNode,
    events::{Event, Scope},
    tables::{
        ChangeKind, ColumnType, Comparison, Consistency, Definition, Json, Table, TableError,
        Tables, Transaction, limits, read_backup_page,
    },
};
use purlin_core::Outcome;
use purlin_host::{
    BackupPart as _,
    contents::{Contents, Edit},
    selection::Selection,
};
use purlin_testkit::{TestCluster, eventually, in_time};
use serde::{Deserialize, Serialize};
use tempfile::TempDir;

#[derive(Debug, Clone, PartialEq, purlin::Row, Serialize, Deserialize)]
#[row(table = "users", index = (city, age))]
struct User {
    #[row(key)]
    id: u64,
    #[row(unique)]
    email: String,
    city: String,
    age: u8,
}

fn user(id: u64, city: &str, age: u8) -> User {
    User { id, email: format!("{id}@example.com"), city: city.to_owned(), age }
}

#[derive(Debug, PartialEq, purlin::Row, Serialize, Deserialize)]
#[row(table = "users", upgrade = [add_tier])]
struct TieredUser {
    #[row(key)]
    id: u64,
    email: String,
    city: String,
    age: u8,
    tier: String,
}

#[derive(Debug, PartialEq, purlin::Row, Serialize, Deserialize)]
#[row(table = "users", upgrade = [add_tier], index = tier)]
struct IndexedUser {
    #[row(key)]
    id: u64,
    email: String,
    city: String,
    age: u8,
    tier: String,
}

fn add_tier(User { id, email, city, age }: User) -> TieredUser {
    TieredUser { id, email, city, age, tier: if age > 60 { "senior" } else { "basic" }.to_owned() }
}

#[derive(Debug, PartialEq, purlin::Row, Serialize, Deserialize)]
struct Total {
    #[row(key)]
    name: String,
    sum: u64,
}

async fn local(dir: &TempDir) -> LocalNode {
    LocalNode::builder().name("n1").data_dir(dir.path()).start().await.unwrap()
}

/// Returns a node with users 1 to 6, of ages 20 to 70. The odd ones are in Oslo.
async fn with_users() -> (TempDir, LocalNode, Table<User>) {
    let dir = TempDir::new().unwrap();
    let node = local(&dir).await;
    let users = node.tables().open::<User>().await.unwrap();
    let new = |id: u8| user(id.into(), ["Osaka", "Oslo"][usize::from(id % 2)], 10 * id + 10);
    let fill = async |tx: Transaction| (1..=6).try_for_each(|id| tx.put(&users, &new(id)));
    node.tables().transact(fill).await.unwrap();
    (dir, node, users)
}

fn ids(users: Result<Vec<User>, TableError>) -> Vec<u64> {
    users.unwrap().iter().map(|user| user.id).collect()
}

async fn add(
    tx: &Transaction,
    totals: &Table<Total>,
    name: &str,
    more: u64,
) -> Result<(), TableError> {
    let sum = tx.get(totals, name).await?.map_or(0, |total| total.sum) + more;
    tx.put(totals, &Total { name: name.to_owned(), sum })
}

#[tokio::test]
async fn queries_use_keys_and_indexes_in_both_directions() {
    let (_dir, _node, users) = with_users().await;
    assert_eq!(ids(users.query().eq("city", "Oslo").ge("age", &40).all().await), [3, 5]);
    assert_eq!(
        ids(users.query().prefix("city", "Os").backward().limit(4).all().await),
        [5, 3, 1, 6]
    );
    assert_eq!(ids(users.query().gt("id", &1).lt("id", &5).ne("age", &40).all().await), [2, 4]);
    assert_eq!(ids(users.query().by(&["city", "age"]).all().await), [2, 4, 6, 1, 3, 5]);
    let first = users.query().limit(4).page().await.unwrap();
    assert_eq!(ids(users.query().after(&first.next.unwrap()).all().await), [5, 6]);
    let misspelt = users.query().eq("city", "Oslo").ne("aeg", &30).all().await;
    assert!(misspelt.unwrap_err().to_string().contains("no field \"aeg\""));
    let by_age = users.query().eq("age", &30);
    assert!(matches!(by_age.all().await, Err(TableError::NeedsScan(_))));
    assert_eq!(ids(by_age.scan().all().await), [2]);
}

#[tokio::test]
async fn a_query_in_a_transaction_includes_its_writes() {
    let (_dir, node, users) = with_users().await;
    let in_oslo = users.query().eq("city", "Oslo");
    let seen = node.tables().transact(async |tx| {
        tx.put(&users, &user(9, "Oslo", 1))?;
        tx.put(&users, &user(1, "Oslo", 99))?;
        tx.delete(&users, &3)?;
        Ok::<_, TableError>((tx.all(&in_oslo).await, tx.all(&in_oslo.clone().limit(1)).await))
    });
    let (all, first) = seen.await.unwrap();
    assert_eq!(
        (ids(all), ids(first), ids(in_oslo.all().await)),
        (vec![9, 5, 1], vec![9], vec![9, 5, 1])
    );
}

#[tokio::test]
async fn a_conditional_write_needs_the_current_revision() {
    let (_dir, _node, users) = with_users().await;
    let read = users.entry(&1).await.unwrap().unwrap();
    let revision = users.put(&read.row).if_revision(read.revision).await.unwrap();
    for stale in [read.revision, 0] {
        let refused = users.put(&read.row).if_revision(stale).await;
        assert!(matches!(refused, Err(TableError::Mismatch { actual, .. }) if actual == revision));
    }
    assert_eq!(
        [users.delete(&1).if_revision(revision).await, users.delete(&1).await],
        [Ok(true), Ok(false)]
    );
}

#[tokio::test]
async fn a_transaction_that_ignores_an_error_writes_nothing() {
    let (_dir, node, users) = with_users().await;
    let other = node.tables().create(&Definition::new("other.notes", ["id"])).await.unwrap();
    let large = User { city: "x".repeat(limits::ROW_BYTES_MAX), ..user(8, "", 1) };
    for (case, cause) in
        ["one group", "exceeds limit", "must be unique", "exceeds limit 1024"].iter().enumerate()
    {
        let result = node.tables().transact(async |tx| {
            tx.delete(&users, &1)?;
            drop(match case {
                0 => tx.put(&other, &Json::parse(r#"{"id":1}"#)?),
                1 => tx.put(&users, &large),
                2 => tx.put(&users, &User { id: 8, ..user(2, "", 1) }),
                _ => tx.put(&users, &user(8, &"x".repeat(2_000), 1)),
            });
            Ok::<_, TableError>(())
        });
        let error = result.await.unwrap_err();
        assert!(
            error.to_string().contains(cause) && error.outcome() == Outcome::NotDone,
            "{error}"
        );
        assert_eq!(users.info().await.unwrap().rows, 6);
    }
}

#[tokio::test]
async fn a_transaction_that_never_ends_times_out_and_writes_nothing() {
    let (_dir, node, users) = with_users().await;
    let stuck = node.tables().transact_within(Duration::from_millis(20), async |tx| {
        tx.delete(&users, &1)?;
        std::future::pending::<Result<(), TableError>>().await
    });
    assert!(matches!(stuck.await, Err(TableError::TimedOut(_))));
    assert!(users.get_local(&1).unwrap().is_some());
}

#[tokio::test]
async fn a_stale_fencing_token_cannot_write() {
    let (_dir, node, users) = with_users().await;
    for (token, is_accepted) in [(5, true), (7, true), (5, false), (7, true)] {
        let result = node.tables().transact(async |tx| {
            tx.fence(&users, "importer", token).await?;
            tx.put(&users, &user(1, &token.to_string(), 1))
        });
        assert_eq!(
            result.await.map_err(|it| matches!(it, TableError::Fenced { .. })),
            is_accepted.then_some(()).ok_or(true)
        );
        assert!(is_accepted || users.get(&1).await.unwrap().unwrap().city == "7");
    }
}

#[tokio::test]
async fn old_rows_are_upgraded_on_read_and_old_code_refuses_new_rows() {
    let (_dir, node, old) = with_users().await;
    let new = node.tables().open::<TieredUser>().await.unwrap();
    let senior = new.query().eq("tier", "senior").scan().all().await.unwrap();
    assert_eq!(senior, [add_tier(user(6, "Osaka", 70))]);
    assert!(old.get(&6).await.is_ok());
    new.put(&senior[0]).await.unwrap();
    assert!(matches!(old.get(&6).await, Err(TableError::NewerVersion(_))));
    assert!(matches!(old.put(&user(6, "", 1)).await, Err(TableError::NewerVersion(_))));
    node.tables().open::<User>().await.unwrap();
    let json = node.tables().table("users").await.unwrap();
    let first = json.entry(&Json::from_value(&1).unwrap()).await.unwrap().unwrap();
    assert!(json.put(&first.row).await.unwrap_err().to_string().contains("state the version"));
    json.put(&first.row).version(first.version).await.unwrap();
}

#[tokio::test]
async fn an_index_on_a_new_field_includes_the_old_rows() {
    let (_dir, node, old) = with_users().await;
    let new = node.tables().open::<IndexedUser>().await.unwrap();
    assert_eq!(new.query().eq("tier", "basic").all().await.unwrap().len(), 5);
    let refused = old.put(&user(9, "", 1)).await.unwrap_err();
    assert!(refused.to_string().contains(r#"lacks the field "tier""#), "{refused}");
}

#[tokio::test]
async fn json_rows_keep_their_text_and_typed_values_find_numbers_and_text() {
    let (_dir, node, _) = with_users().await;
    let notes =
        node.tables().create(&Definition::new("notes", ["id"]).index(["at.zip"])).await.unwrap();
    let rows = [
        r#"{"id": 1.10, "at": {"zip": 42}}"#,
        r#"{"at":{"zip":"42"},"id":123456789012345678901234567890}"#,
    ];
    let rows = rows.map(|row| Json::parse(row).unwrap());
    for row in &rows {
        notes.put(row).await.unwrap();
    }
    let find =
        async |text| notes.query().where_text("at.zip", Comparison::Eq, text).all().await.unwrap();
    assert_eq!((find("42").await, find("\"42\"").await), (rows.to_vec(), rows[1..].to_vec()));
    assert_eq!(notes.get(&Json::parse("1.1").unwrap()).await.unwrap().as_ref(), rows.first());
}

#[tokio::test]
async fn rows_expiries_and_watches_continue_after_a_restart() {
    let (dir, node, users) = with_users().await;
    let mut watch = users.watch(users.query().page().await.unwrap().revision);
    users.put(&user(7, "Rome", 1)).ttl(Duration::from_millis(300)).await.unwrap();
    assert_eq!(in_time(watch.next()).await.unwrap().row, Some(user(7, "Rome", 1)));
    node.shutdown(Duration::from_secs(5)).await;
    let node = local(&dir).await;
    let users = node.tables().open::<User>().await.unwrap();
    let change = in_time(users.watch(watch.position()).next()).await.unwrap();
    assert_eq!((change.kind, change.key.as_str()), (ChangeKind::Expired, "7"));
    assert_eq!(ids(users.query().all().await), [1, 2, 3, 4, 5, 6]);
    node.tables().remove("users").await.unwrap();
    assert!(matches!(users.get(&1).await, Err(TableError::NotFound(_))));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_of_64_writers_of_one_row_commit_also_on_a_node_without_a_replica() {
    let cluster = TestCluster::builder().voters(3).start(4).await;
    let mut writers = tokio::task::JoinSet::new();
    for node in cluster.nodes.values() {
        let (tables, totals) =
            (node.tables().clone(), node.tables().open::<Total>().await.unwrap());
        for _ in 0..16 {
            let (tables, totals) = (tables.clone(), totals.clone());
            writers.spawn(async move {
                let within = Duration::from_secs(100);
                tables.transact_within(within, async |tx| add(&tx, &totals, "hot", 1).await).await
            });
        }
    }
    assert_eq!(writers.join_all().await, vec![Ok(()); 64]);
    for node in cluster.nodes.values() {
        let totals = node.tables().open::<Total>().await.unwrap();
        assert_eq!(totals.get("hot").read(Consistency::Leased).await.unwrap().unwrap().sum, 64);
    }
    cluster.stop().await;
}

#[purlin::event]
#[derive(Debug, Serialize, Deserialize)]
struct Paid {
    cents: u64,
}

/// Adds each payment `FACTOR` times.
struct Sums<const FACTOR: u32>(Table<Total>);

impl<const FACTOR: u32> purlin::events::Projection for Sums<FACTOR> {
    const NAME: &'static str = "sums";
    const TYPES: &'static [&'static str] = &["Paid"];
    const VERSION: u32 = FACTOR;
    type Tx = Transaction;

    async fn apply(
        &self,
        tx: &mut Transaction,
        event: &Event,
    ) -> Result<(), purlin::events::HandlerError> {
        Ok(add(tx, &self.0, "paid", event.decode::<Paid>()?.cents * u64::from(FACTOR)).await?)
    }
}

async fn sum_with<const FACTOR: u32>(scope: &Scope, tables: &Tables, expected: u64) {
    let totals = tables.open::<Total>().await.unwrap();
    let running = scope
        .project_tables(tables, &[totals.name()], Sums::<FACTOR>(totals.clone()))
        .await
        .unwrap();
    scope.append(Paid { cents: 10 }).await.unwrap();
    let is_complete = async || totals.get("paid").await.unwrap().filter(|it| it.sum == expected);
    eventually("the sum is complete", is_complete).await;
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_projection_into_tables_counts_each_event_once_also_after_a_rebuild() {
    let cluster = TestCluster::builder().voters(1).start(1).await;
    let (scope, tables) =
        (cluster.nodes[&1].event_store().default_scope(), cluster.nodes[&1].tables());
    eventually("the scope answers", async || scope.info().await.ok()).await;
    sum_with::<1>(&scope, tables, 10).await;
    sum_with::<1>(&scope, tables, 20).await;
    sum_with::<3>(&scope, tables, 90).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_projection_rebuilds_the_tables_that_a_restore_has_overwritten() {
    use futures_util::TryStreamExt as _;
    use purlin::host::restoring::{Record, exempt};

    let cluster = TestCluster::builder().voters(1).start(1).await;
    let node = &cluster.nodes[&1];
    let (scope, tables, host) = (node.event_store().default_scope(), node.tables(), node.host());
    eventually("the scope answers", async || scope.info().await.ok()).await;
    sum_with::<1>(&scope, tables, 10).await;
    let (_, part) = host.backup_parts().into_iter().find(|it| it.0 == "tables").unwrap();
    let pages: Vec<_> = part.export(host).try_collect().await.unwrap();
    sum_with::<1>(&scope, tables, 20).await;
    let totals = tables.open::<Total>().await.unwrap();
    let owned = [totals.name()];
    let running = scope.project_tables(tables, &owned, Sums::<1>(totals.clone())).await.unwrap();
    let (id, merged) = ("1".to_owned(), vec!["tables".to_owned()]);
    host.record_restore(Record { id, merged, ..Record::default() }).await.unwrap();
    for page in pages {
        exempt(part.restore(host, page)).await.unwrap();
    }
    host.record_restore(Record::default()).await.unwrap();
    let is_complete = async || totals.get("paid").await.unwrap().filter(|it| it.sum == 20);
    eventually("the sum is complete", is_complete).await;
    running.stop().await;
    cluster.stop().await;
}

#[tokio::test]
async fn a_restore_lowers_no_fencing_token() {
    use futures_util::TryStreamExt as _;

    let (_dir, node, users) = with_users().await;
    let (tables, host) = (node.tables(), node.host());
    let fence =
        async |token| tables.transact(async |tx| tx.fence(&users, "importer", token).await).await;
    fence(2).await.unwrap();
    let (_, part) = host.backup_parts().into_iter().find(|it| it.0 == "tables").unwrap();
    let pages: Vec<_> = part.export(host).try_collect().await.unwrap();
    fence(4).await.unwrap();
    for page in pages {
        part.restore(host, page).await.unwrap();
    }
    assert!(matches!(fence(2).await, Err(TableError::Fenced { newest: 4, .. })));
}

#[tokio::test]
async fn a_plain_write_of_a_row_that_its_transaction_has_read_is_refused() {
    let (_dir, node, users) = with_users().await;
    let (tables, before) = (node.tables(), users.get(&1).await.unwrap());
    for reads_range in [false, true] {
        let moved = tables.transact(async |tx| {
            match reads_range {
                true => drop(tx.all(&users.query()).await?),
                false => drop(tx.get(&users, &1).await?),
            }
            // The transaction fails even if it ignores the refusal.
            users.put(&user(1, "Nowhere", 1)).await.unwrap_err();
            tx.put(&users, &user(900, "Nowhere", 1))
        });
        assert!(moved.await.unwrap_err().to_string().contains("`tx.put`"));
    }
    assert_eq!((users.get(&1).await.unwrap(), users.get(&900).await.unwrap()), (before, None));
    let unrelated = tables.transact(async |tx| {
        tx.get(&users, &1).await?;
        users.put(&user(901, "Nowhere", 1)).await
    });
    unrelated.await.unwrap();
}

#[tokio::test]
async fn a_renamed_indexed_field_is_refused_until_its_old_index_is_removed() {
    #[derive(Debug, purlin::Row, Serialize, Deserialize)]
    #[row(table = "users", upgrade = [rename])]
    struct Renamed {
        #[row(key)]
        id: u64,
        email: String,
        #[row(index)]
        town: String,
        age: u8,
    }
    fn rename(User { id, email, city, age }: User) -> Renamed {
        Renamed { id, email, town: city, age }
    }
    let (_dir, node, users) = with_users().await;
    let error = node.tables().open::<Renamed>().await.unwrap_err().to_string();
    assert!(error.contains("purlin table index remove users city,age"), "{error}");
    users.put(&user(900, "Bern", 1)).await.unwrap();
    users.remove_index(["city", "age"]).await.unwrap();
    let renamed = node.tables().open::<Renamed>().await.unwrap();
    renamed.put(&rename(user(901, "Rome", 1))).await.unwrap();
}

#[tokio::test]
async fn a_key_of_another_type_is_refused_unless_some_rows_have_that_type() {
    #[derive(Debug, purlin::Row, Serialize, Deserialize)]
    #[row(table = "users")]
    struct ByText {
        #[row(key)]
        id: String,
        email: String,
        city: String,
        age: u8,
    }
    let (_dir, node, _) = with_users().await;
    let error = node.tables().open::<ByText>().await.unwrap_err().to_string();
    assert!(error.contains("ByText.id expects a string"), "{error}");
    let row = Json::parse(r#"{"id":"a","email":"a","city":"","age":1}"#).unwrap();
    node.tables().table("users").await.unwrap().put(&row).await.unwrap();
    node.tables().open::<ByText>().await.unwrap();
    let error = node.tables().open::<User>().await.unwrap().query().all().await.unwrap_err();
    assert!(error.to_string().contains("User.id: invalid type"), "{error}");
}

#[tokio::test]
async fn old_code_that_reads_and_writes_a_row_keeps_a_new_field() {
    let (_dir, node, users) = with_users().await;
    let (tables, json) = (node.tables(), node.tables().table("users").await.unwrap());
    for id in 1..=5 {
        let row = format!(r#"{{"id":{id},"email":"{id}","city":"","age":1,"tier":"gold"}}"#);
        json.put(&Json::parse(row).unwrap()).await.unwrap();
    }
    let update = tables.transact(async |tx| {
        tx.get(&users, &1).await?;
        tx.all(&users.query().ge("id", &2).le("id", &3)).await?;
        tx.delete(&users, &3)?;
        [1, 1, 2, 3, 4].into_iter().try_for_each(|id| tx.put(&users, &user(id, "Bern", 2)))
    });
    update.await.unwrap();
    let revision = users.entry(&5).await.unwrap().unwrap().revision;
    users.put(&user(5, "Bern", 2)).if_revision(revision).await.unwrap();
    let gold = json.query().eq("city", "Bern").eq("tier", "gold");
    let keys = gold.all().await.unwrap().into_iter().map(|row| json.key_of(&row).unwrap());
    assert_eq!(Vec::from_iter(keys.map(|key| key.to_string())), ["1", "2", "5"]);
    users.put(&user(5, "Bern", 2)).await.unwrap();
    assert_eq!(gold.all().await.unwrap().len(), 2, "a plain put replaces the row");
}

#[tokio::test]
async fn old_code_that_starts_last_keeps_the_new_version_and_indexes() {
    let (_dir, node, _) = with_users().await;
    let before = node.tables().open::<IndexedUser>().await.unwrap().info().await.unwrap();
    assert_eq!(node.tables().open::<User>().await.unwrap().info().await.unwrap(), before);
}

#[tokio::test]
async fn a_query_refuses_a_value_of_another_type_than_its_field() {
    let (_dir, _node, users) = with_users().await;
    for query in [users.query().eq("id", "1"), users.query().ne("city", &7).scan()] {
        assert!(matches!(query.all().await, Err(TableError::Invalid(_))));
    }
    assert_eq!(ids(users.query().lt("id", &2.5).all().await), [1, 2]);
    assert_eq!(ids(users.query().where_text("id", Comparison::Eq, "3").all().await), [3]);
}

#[tokio::test]
async fn a_cursor_continues_only_its_own_query() {
    let (_dir, _node, users) = with_users().await;
    let oslo = || users.query().eq("city", "Oslo");
    let next = oslo().gt("age", &0).backward().limit(1).page().await.unwrap().next.unwrap();
    assert_eq!(ids(oslo().gt("age", &1).backward().after(&next).all().await), [3, 1]);
    let osaka = users.query().eq("city", "Osaka").gt("age", &0).backward();
    for other in [osaka, oslo().gt("age", &0), users.query().backward()] {
        assert!(matches!(other.after(&next).all().await, Err(TableError::Invalid(_))));
    }
}

/// Declares one type. `any` removes it.
async fn declare(table: &Table<Json>, field: &str, name: &str) -> Result<(), TableError> {
    let types = [(field.to_owned(), ColumnType::parse(name))].into();
    table.declare_types(&types).await.map(drop)
}

#[tokio::test]
async fn a_declared_type_is_checked_until_it_or_its_table_is_removed() {
    let (_dir, node, _) = with_users().await;
    let (tables, definition) = (node.tables(), Definition::new("zips", ["id"]));
    let put = async |row: &str| tables.create(&definition).await?.put(&Json::parse(row)?).await;
    put(r#"{"id":1,"zip":"007"}"#).await.unwrap();
    let zips = tables.table("zips").await.unwrap();
    assert!(declare(&zips, "zip", "number").await.unwrap_err().to_string().contains("the row 1"));
    declare(&zips, "zip", "text").await.unwrap();
    declare(&zips, "n", "number").await.unwrap();
    assert!(declare(&zips, "n", "text").await.unwrap_err().to_string().contains("any first"));
    declare(&zips, "n", "any").await.unwrap();
    put(r#"{"id":2,"zip":null,"n":"a"}"#).await.unwrap();
    assert!(matches!(put(r#"{"id":3,"zip":7}"#).await, Err(TableError::Invalid(_))));
    let query = tables.table("zips").await.unwrap().query().eq("zip", &7).scan();
    assert!(matches!(query.all().await, Err(TableError::Invalid(_))));
    tables.remove("zips").await.unwrap();
    put(r#"{"id":3,"zip":7}"#).await.unwrap();
}

#[tokio::test]
async fn a_table_that_is_restored_under_another_name_keeps_its_types() {
    let (_dir, node, _) = with_users().await;
    declare(&node.tables().table("users").await.unwrap(), "age", "number").await.unwrap();
    let selection = Selection::parse(Some("tables/users"), None).unwrap();
    let edit = Edit { selection, new_name: Some("tables/shop.copy".into()), ..Edit::default() };
    let pages: Vec<_> = node.tables().export(node.host()).try_collect().await.unwrap();
    for page in pages {
        if let Some(page) = read_backup_page(page, &edit, &mut Contents::default()).unwrap() {
            node.tables().restore(node.host(), page).await.unwrap();
        }
    }
    let copy = node.tables().table("shop.copy").await.unwrap();
    assert_eq!(Vec::from_iter(copy.column_types()), [("age", ColumnType::Number)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn open_handles_refuse_only_the_table_and_the_store_that_a_restore_selects() {
    use purlin::host::restoring::Record;

    let cluster = TestCluster::builder().voters(1).start(1).await;
    let node = &cluster.nodes[&1];
    let (users, totals) =
        (node.tables().open::<User>().await.unwrap(), node.tables().open::<Total>().await.unwrap());
    let create = async |name| {
        eventually("the store opens", async || node.shards().create(name, 1).await.ok()).await
    };
    let (closed, open) = (create("closed").await, create("open").await);
    let pending = Selection::parse(Some("tables/users,shards/closed"), None).unwrap();
    node.host()
        .record_restore(Record { id: "1".to_owned(), pending, ..Record::default() })
        .await
        .unwrap();
    assert_eq!(users.put(&user(1, "Oslo", 30)).await.unwrap_err().outcome(), Outcome::NotDone);
    assert_eq!(closed.put("a", "early").await.unwrap_err().outcome(), Outcome::NotDone);
    users.get(&1).await.unwrap_err();
    users.query().page().await.unwrap_err();
    closed.get("a").await.unwrap_err();
    assert!(totals.get("paid").await.unwrap().is_none());
    open.put("a", "meanwhile").await.unwrap();
    node.host().record_restore(Record::default()).await.unwrap();
    assert_eq!(users.get(&1).await.unwrap(), None);
    assert_eq!(closed.put("a", "late").await.unwrap().version, 1);
    cluster.stop().await;
}
