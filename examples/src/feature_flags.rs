//! Enables a feature for staff, rolls it out to a quarter of the users, then disables it with the
//! kill switch. Each change reaches every node.
//!
//! `cargo run -p examples --bin feature_flags`

use std::{
    collections::BTreeSet,
    error::Error,
    io::{Write as _, stdout},
    time::Duration,
};

use purlin::{
    prelude::*,
    replica::{
        flag::{EvaluationContext, Flag, Rollout, Rule},
        flags::Reason,
    },
};

const CART: &str = "shop/new-cart";

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut out = stdout();
    let authority = DevAuthority::new()?;
    let n1 = Node::builder().name("n1").dev(&authority).start().await?;
    let n2 = Node::builder().name("n2").dev(&authority).join([n1.cluster_addr()]).start().await?;
    n1.cluster().wait_for_members(2, Duration::from_secs(60)).await?;

    // Rules are read from the top; the first that matches decides.
    let staff =
        Rule { groups: BTreeSet::from(["staff".to_owned()]), then: Rollout::On, ..Rule::default() };
    let mut flag = Flag { rules: vec![staff], ..Flag::default() };
    n1.flags().define(CART, flag.clone(), &reason("ada", "staff first"))?;
    wait_until("n2 has the change", || is_on(&n2, &member("staff"))).await?;
    writeln!(out, "on n2, staff: on; customers: {}", on_or_off(is_on(&n2, &user(7))))?;

    // A percentage rollout is sticky: every node selects the same users, and they keep the feature
    // when the percentage grows.
    flag.otherwise = Rollout::BasisPoints(2_500);
    n2.flags().define(CART, flag, &reason("ada", "a quarter"))?;
    wait_until("n1 has the change", || enabled_users(&n1) > 0).await?;
    let same = (0..1_000).all(|n| is_on(&n1, &user(n)) == is_on(&n2, &user(n)));
    writeln!(out, "{} of 1000 customers have it, both nodes agree: {same}", enabled_users(&n1))?;

    // The kill switch overrides all rules.
    n1.flags().kill(CART, true, &reason("bob", "it loses carts"))?;
    wait_until("n2 has the change", || !is_on(&n2, &member("staff"))).await?;
    writeln!(out, "killed: staff {}, on n2 too", on_or_off(is_on(&n2, &member("staff"))))?;

    wait_until("n2 has the history", || n2.flags().audit(CART).len() == 3).await?;
    for change in n2.flags().audit(CART) {
        writeln!(out, "{} on {}: {}", change.who, change.node, change.why)?;
    }
    n2.shutdown().await;
    n1.shutdown().await;
    Ok(())
}

fn reason(who: &str, why: &str) -> Reason {
    Reason { who: who.to_owned(), why: why.to_owned() }
}

fn user(number: u32) -> EvaluationContext {
    EvaluationContext { actor: Some(format!("user-{number}")), ..EvaluationContext::default() }
}

fn member(group: &str) -> EvaluationContext {
    EvaluationContext { groups: BTreeSet::from([group.to_owned()]), ..EvaluationContext::default() }
}

fn is_on(node: &Node, subject: &EvaluationContext) -> bool {
    node.flags().evaluate(CART, subject).on
}

fn enabled_users(node: &Node) -> usize {
    (0..1_000).filter(|&n| is_on(node, &user(n))).count()
}

fn on_or_off(is_on: bool) -> &'static str {
    if is_on { "on" } else { "off" }
}

async fn wait_until(what: &str, condition: impl Fn() -> bool) -> Result<(), Box<dyn Error>> {
    let poll = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let within = Duration::from_secs(60);
    tokio::time::timeout(within, poll)
        .await
        .map_err(|_elapsed| format!("timed out waiting until {what}"))?;
    Ok(())
}
