//! Two nodes edit a shopping cart during a partition, and no update is lost when it heals.
//!
//! `cargo run -p examples --bin shopping_cart`
//!
//! The cart is a replicated map. Each node writes to its local replica immediately, and the
//! replicas converge automatically. A single-leader database would refuse writes on one side.

use std::{
    error::Error,
    io::{Write as _, stdout},
    time::Duration,
};

use purlin::{net::FaultRule, prelude::*};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut out = stdout();
    let authority = DevAuthority::new()?;
    let kitchen = Node::builder().name("kitchen").dev(&authority).start().await?;
    let seed = kitchen.cluster_addr();
    let phone = Node::builder().name("phone").dev(&authority).join([seed]).start().await?;
    kitchen.cluster().wait_for_members(2, Duration::from_secs(60)).await?;

    let (kitchen_cart, phone_cart) = (kitchen.crdt().map("cart")?, phone.crdt().map("cart")?);
    kitchen_cart.put("milk", "1 l")?;
    kitchen_cart.put("flour", "500 g")?;
    wait_until("the phone has both", || phone_cart.entries(None, 10).len() == 2).await?;
    writeln!(out, "the phone sees {}", contents(&phone_cart))?;

    // The phone goes offline: block traffic between the two nodes in both directions.
    for (one, other) in [(&kitchen, &phone), (&phone, &kitchen)] {
        let cut = FaultRule::partition(other.id().name.clone());
        one.transport().faults().add(cut).ok_or("too many fault rules")?;
    }
    kitchen_cart.put("eggs", "6")?;
    kitchen_cart.remove("milk")?;
    phone_cart.put("apples", "1 kg")?;
    phone_cart.put("milk", "2 l")?;
    writeln!(out, "during the partition, the kitchen has {}", contents(&kitchen_cart))?;
    writeln!(out, "during the partition, the phone has {}", contents(&phone_cart))?;

    // Heal the partition. The kitchen removed only the milk entry it had observed, so the phone's
    // concurrent write of 2 l survives.
    kitchen.transport().faults().clear();
    phone.transport().faults().clear();
    let all = "apples 1 kg, eggs 6, flour 500 g, milk 2 l";
    wait_until("the carts converge", || {
        contents(&kitchen_cart) == all && contents(&phone_cart) == all
    })
    .await?;
    writeln!(out, "after healing, both have {all}")?;

    phone.shutdown().await;
    kitchen.shutdown().await;
    Ok(())
}

fn contents(cart: &purlin::replica::Map) -> String {
    let line = |(item, written): &(_, purlin::replica::StampedValue)| {
        format!("{} {}", text(item), text(&written.value))
    };
    cart.entries(None, 100).iter().map(line).collect::<Vec<_>>().join(", ")
}

fn text(bytes: &impl AsRef<[u8]>) -> String {
    String::from_utf8_lossy(bytes.as_ref()).into_owned()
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
