//! Calls between two releases whose types for one method differ.

use std::time::Duration;

use purlin_net::{
    CallError, CallOptions, Method, Peer, Rpc, Transport,
    rpc::{RawHandler, RawRequest},
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::fixture::*;

const LONG: Duration = Duration::from_secs(60);

macro_rules! types {
    ($($item:item)*) => {$(#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)] $item)*};
}

types! {
    struct Old { from: String, to: String, cents: u32, role: OldRole }
    enum OldRole { Owner, Guest }
    struct New { to: String, from: String, cents: i64, role: NewRole, note: Option<String> }
    enum NewRole { Owner, Admin, Guest }
}

fn old() -> Old {
    Old { from: "ada".into(), to: "bob".into(), cents: 501, role: OldRole::Guest }
}

fn new() -> New {
    New { from: "ada".into(), to: "bob".into(), cents: 501, role: NewRole::Guest, note: None }
}

const fn pay<Q, R>() -> Method<Q, R> {
    Method::new("bank.pay")
}

struct Pair {
    caller: Rpc,
    served: Rpc,
    peer: Peer,
    _transports: [Transport; 2],
}

impl Pair {
    /// Serves the method with a handler that returns `reply` of each request.
    async fn serving<Q, R>(reply: fn(Q) -> R) -> Self
    where
        Q: DeserializeOwned + Send + 'static,
        R: Serialize + Send + 'static,
    {
        let (one, two, peer) = pair().await;
        let (caller, served) = (Rpc::new(&one), Rpc::new(&two));
        served.serve(pay(), move |_, request| std::future::ready(Ok(reply(request)))).unwrap();
        Self { caller, served, peer, _transports: [one, two] }
    }

    async fn call<Q: Serialize, R: DeserializeOwned>(&self, request: &Q) -> Result<R, CallError> {
        self.caller.call(&self.peer, pay(), request, LONG).await
    }
}

#[tokio::test]
async fn a_request_and_its_reply_keep_their_meaning_in_both_directions() {
    let to_new = Pair::serving(|it: New| (it == new(), it)).await;
    let to_old = Pair::serving(|it: Old| (it == old(), it)).await;
    for _ in 0..3 {
        assert_eq!(to_new.call(&old()).await, Ok((true, old())));
        assert_eq!(to_old.call(&new()).await, Ok((true, new())));
    }
}

#[tokio::test]
async fn a_request_that_would_change_is_refused_with_its_method_and_field() {
    let pair = Pair::serving(|_: Old| ()).await;
    for (request, place) in [
        (New { cents: -1, ..new() }, "bank.pay: Old.cents"),
        (New { note: Some("dry run".into()), ..new() }, "bank.pay: Old.note"),
        (New { role: NewRole::Admin, ..new() }, "unknown variant `Admin`"),
    ] {
        let error = pair.call::<_, ()>(&request).await.unwrap_err();
        assert!(matches!(&error, CallError::Undecodable(why) if why.contains(place)), "{error}");
    }
}

#[tokio::test]
async fn a_reply_that_would_change_is_refused() {
    let pair = Pair::serving(|()| New { cents: -1, ..new() }).await;
    let error = pair.call::<_, Old>(&()).await.unwrap_err();
    assert!(matches!(&error, CallError::BadReply(why) if why.contains("Old.cents")), "{error}");
}

#[tokio::test]
async fn a_refused_cast_is_reported_by_its_receiver() {
    let pair = Pair::serving(|_: Old| ()).await;
    let cast = New { cents: -1, ..new() };
    pair.caller.cast(&pair.peer, pay::<_, ()>(), &cast, CallOptions::default()).unwrap();
    until("the cast is reported", || pair.served.unreadable_cast().is_some()).await;
    assert!(pair.served.unreadable_cast().unwrap().contains("Old.cents"));
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "only Linux shows the executable")]
async fn equal_types_are_described_once_and_other_types_are_still_checked() {
    let pair = Pair::serving(|it: Old| it).await;
    for _ in 0..3 {
        assert_eq!(pair.call(&old()).await, Ok(old()));
    }
    assert_eq!(pair.caller.stats().described, 1);
    assert_eq!(pair.call(&new()).await, Ok(new()));
}

#[tokio::test]
async fn a_skipped_field_does_not_shift_the_next_one() {
    types! {
        struct Sparse {
            #[serde(default, skip_serializing_if = "Option::is_none")]
            coupon: Option<u8>,
            counts: [u8; 3],
        }
    }
    let pair = Pair::serving(|it: Sparse| it).await;
    for coupon in [None, Some(7), None] {
        let value = Sparse { coupon, counts: [1, 2, 3] };
        assert_eq!(pair.call(&value).await, Ok(value));
    }
}

#[tokio::test]
async fn a_raw_handler_gets_only_the_postcard_of_a_typed_request() {
    struct Length;
    impl RawHandler for Length {
        fn on_request(&self, request: RawRequest<'_, '_>) {
            let bytes = request.body.len();
            request.responder.unwrap().reply(|payload| payload.encode(&bytes)).unwrap();
        }
    }
    let pair = Pair::serving(|()| ()).await;
    pair.served.stop_serving("bank.pay");
    pair.served.serve_raw("bank.pay", std::sync::Arc::new(Length)).unwrap();
    assert_eq!(pair.call(&old()).await, Ok(11_usize));
}
