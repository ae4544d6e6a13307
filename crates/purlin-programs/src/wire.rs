//! The protocol between a node and a guard, over one socket.
//!
//! Both ends are the same program in the same version, so there is nothing to negotiate.

use std::io::{self, Read, Write};

use purlin_core::postcard;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

/// Maximum message size. Comfortably fits a `LaunchSpec` with its environment and its input.
pub(crate) const MESSAGE_BYTES_MAX: usize = crate::once::INPUT_BYTES_MAX + (1 << 20);

/// A message from the node to the guard.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Request {
    /// Start this program. Sent exactly once, as the first message.
    Run(Box<LaunchSpec>),
    /// Send this signal to the program's process group.
    Signal(i32),
    /// A heartbeat. The guard kills the program unless another arrives within this many
    /// milliseconds.
    Heartbeat(u64),
}

/// A message from the guard to the node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Report {
    /// The program started with this pid, which is also its process group id.
    Started(i32),
    /// The program failed to start, for this reason.
    Refused(String),
    /// The program and all its descendants have exited.
    Ended(ExitInfo),
}

/// A program spec resolved for this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LaunchSpec {
    pub(crate) name: String,
    pub(crate) command: String,
    pub(crate) args: Vec<String>,
    /// The complete environment, as bytes because inherited values need not be UTF-8.
    pub(crate) env: Vec<(Vec<u8>, Vec<u8>)>,
    pub(crate) cwd: String,
    pub(crate) user: Option<String>,
    pub(crate) limits: Limits,
    /// The initial heartbeat timeout, after which the program is killed. Each heartbeat replaces
    /// it.
    pub(crate) heartbeat_timeout_ms: Option<u64>,
    /// How long descendants may outlive the program before they are killed.
    pub(crate) linger_ms: u64,
    /// What the program reads from standard input.
    pub(crate) input: Vec<u8>,
}

/// Resource limits for the kernel to enforce.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Limits {
    /// The cgroup v2 directory in which the program's cgroup is created.
    pub(crate) cgroup: Option<String>,
    pub(crate) memory_max: Option<u64>,
    pub(crate) cpu_millis: Option<u32>,
}

/// How a program ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ExitInfo {
    /// Its exit status, if it exited.
    pub(crate) status: Option<i32>,
    /// The signal that ended it otherwise.
    pub(crate) signal: Option<i32>,
    /// Whether it left a core dump.
    pub(crate) dumped: bool,
    /// The number of descendants that outlived the program and were killed.
    pub(crate) left: u32,
}

/// Encodes a message with a length prefix.
pub(crate) fn encode<T: Serialize>(message: &T) -> io::Result<Vec<u8>> {
    let body = postcard::to_vec(message).map_err(io::Error::other)?;
    let length = u32::try_from(body.len()).ok().filter(|_| body.len() <= MESSAGE_BYTES_MAX);
    let length = length.ok_or_else(|| {
        io::Error::other(format!("{} bytes exceed limit {MESSAGE_BYTES_MAX}", body.len()))
    })?;
    let mut framed = Vec::with_capacity(4 + body.len());
    framed.extend_from_slice(&length.to_le_bytes());
    framed.extend_from_slice(&body);
    Ok(framed)
}

/// Decodes a length prefix and checks it against the limit.
pub(crate) fn length(head: [u8; 4]) -> io::Result<usize> {
    let length = usize::try_from(u32::from_le_bytes(head)).unwrap_or(usize::MAX);
    if length > MESSAGE_BYTES_MAX {
        return Err(io::Error::other(format!(
            "message of {length} bytes exceeds limit {MESSAGE_BYTES_MAX}"
        )));
    }
    Ok(length)
}

pub(crate) fn decode<T: DeserializeOwned>(body: &[u8]) -> io::Result<T> {
    postcard::from_bytes(body).map_err(io::Error::other)
}

/// Writes one message.
pub(crate) fn write<T: Serialize>(to: &mut impl Write, message: &T) -> io::Result<()> {
    to.write_all(&encode(message)?)
}

/// Reads one message.
pub(crate) fn read<T: DeserializeOwned>(from: &mut impl Read) -> io::Result<T> {
    let mut head = [0; 4];
    from.read_exact(&mut head)?;
    let mut body = vec![0; length(head)?];
    from.read_exact(&mut body)?;
    decode(&body)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_round_trip_through_the_framing() {
        let mut bytes = Vec::new();
        let end = ExitInfo { status: Some(3), signal: None, dumped: false, left: 2 };
        write(&mut bytes, &Report::Ended(end)).unwrap();
        write(&mut bytes, &Report::Started(7)).unwrap();
        let mut from = &*bytes;
        assert_eq!(read::<Report>(&mut from).unwrap(), Report::Ended(end));
        assert_eq!(read::<Report>(&mut from).unwrap(), Report::Started(7));
        assert_eq!(read::<Report>(&mut from).unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }

    #[test]
    fn an_oversized_message_is_refused() {
        assert!(read::<Report>(&mut &u32::MAX.to_le_bytes()[..]).is_err());
        assert!(encode(&Report::Refused("x".repeat(MESSAGE_BYTES_MAX))).is_err());
    }
}
