//! The Rust program of docs/guide/clients.md.

#![expect(unreachable_pub, reason = "the guide shows this file as a module of its own")]

use std::{path::Path, time::Duration};

use futures_util::StreamExt as _;
use purlin_client::{Client, Error, Outcome, api, jobs::NewJob, keys::Txn};

pub async fn tour(url: &str, token_file: &Path) -> Result<(), Error> {
    let client = Client::builder([url]).token_file(token_file).build()?;
    let (keys, minute) = (client.keys(), Duration::from_secs(60));

    let mut changes = keys.watch("shop/", None).await?;
    match keys.put("shop/colour", "green").await {
        Ok(_) => println!("{:?}", changes.next().await),
        Err(error) if error.outcome() == Outcome::Unknown => println!("read before you repeat"),
        Err(error) => return Err(error),
    }

    // A task renews the lease. The transaction fails if this client is no longer the holder.
    let lock = client.lock("books").wait(minute).acquire().await?;
    let closing = Txn::default().if_holding(&lock).put("shop/books", "closed");
    println!("closed: {}", keys.transact(&closing).await?.succeeded);
    lock.release().await;

    let job = NewJob::new("hello", &serde_json::json!({ "name": "Ada" }))?;
    let id = client.jobs().with_idempotency_key("greet-ada").enqueue(&job).await?.id;
    println!("{:?}", client.jobs().wait(id, minute).await?.result);

    // Every other endpoint has a type in `api`.
    client.call(api::caches::Put::new("cart", "42").ttl_ms(60_000), "three apples").await?;
    Ok(())
}
