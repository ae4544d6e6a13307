//! The program of docs/guide/presence.md.

use std::{error::Error, time::Duration};

use purlin::{names::Diff, prelude::*, process::Metadata};
use tokio::{sync::mpsc, time::timeout};

const WITHIN: Duration = Duration::from_secs(60);

#[tokio::main]
pub(crate) async fn main() -> Result<(), Box<dyn Error>> {
    let authority = DevAuthority::new()?;
    let n1 = Node::builder().name("n1").dev(&authority).start().await?;
    let n2 = Node::builder().name("n2").dev(&authority).join([n1.cluster_addr()]).start().await?;
    n1.cluster().wait_for_members(2, WITHIN).await?;

    // n2 follows the room. A service would send each diff to its clients.
    let (sender, mut diffs) = mpsc::channel::<Diff>(16);
    let _subscription = n2.presence().on_diff("room/7", Duration::from_secs(5), move |diff| {
        let sender = sender.clone();
        async move { drop(sender.send(diff).await) }
    });
    let mut next_diff = async || -> Result<Diff, Box<dyn Error>> {
        Ok(timeout(WITHIN, diffs.recv()).await?.ok_or("the subscription has ended")?)
    };

    // Ada connects to n1. Keep the guard with her connection.
    let status = |text: &str| Metadata::from_iter([("status", text)]);
    let ada = n1.presence().track_while_held("room/7", "ada", status("online"))?;
    assert_eq!(&*next_diff().await?.joins[0].key, "ada");
    assert_eq!(n2.presence().count("room/7"), 1);

    ada.update(status("away"))?;
    assert_eq!(next_diff().await?.updates.len(), 1);
    assert_eq!(n2.presence().get("room/7", "ada")[0].metadata, status("away"));

    drop(ada);
    assert_eq!(next_diff().await?.leaves.len(), 1);
    println!("n2 saw ada join, change her status and leave");

    n2.shutdown().await;
    n1.shutdown().await;
    Ok(())
}
