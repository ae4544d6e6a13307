//! NATS JetStream, with the requests that server 2.9 has.

mod api;
mod history;
mod link;
mod message;
mod positions;
mod sink;
mod source;

pub(crate) use self::link::{Link, SCHEMES, unavailable};
pub use self::{sink::NatsSink, source::NatsSource};

/// Checks a subject, or the name of a stream or a consumer, which become parts of subjects.
fn check_subject(option: &str, subject: &str, forbidden: &[char]) -> Result<(), String> {
    let is_invalid = |it: char| it.is_whitespace() || it.is_control() || forbidden.contains(&it);
    if subject.len() > 200 || subject.contains(is_invalid) || subject.split('.').any(str::is_empty)
    {
        let forbidden = String::from_iter(forbidden.iter().flat_map(|it| [' ', *it]));
        return Err(format!(
            "{option} must have 1 to 200 bytes, and none of these: an empty part, a space{forbidden}"
        ));
    }
    Ok(())
}
