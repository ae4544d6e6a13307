//! The events that all streams share, and several streams over one connection.

mod bodies;

use purlin_endpoint::{Access, Audit, GrantRule, Traffic, content::Events, endpoints};

pub use self::bodies::*;
use crate::errors;

endpoints! {
    /// Multiplexes several event streams, for clients with a connection limit, such as browsers.
    ///
    /// The events of the first `open` are named `0/NAME`, those of the second `1/NAME`, and so on.
    /// Their ids are unchanged. A refused stream sends one `N/refused` event, and the others continue.
    /// Each stream needs the access level of its own route and counts towards the stream limit.
    Multiplex = GET "/v1/streams" {
        id: "streams" in "console",
        access: Access::Read,
        grant: GrantRule::Any,
        traffic: Traffic::Multiplexed,
        audit: Audit::Never,
        required: {
            /// Path and query of a stream, such as `/v1/events`, optionally followed by `#` and the last event id. Give it 1 to 16 times
            open: Vec<String>,
        },
        response: 200 Events<String> = "Server-Sent Events",
        errors: [errors::READ],
    }
}
