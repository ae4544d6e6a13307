//! A minimal gRPC client for the baselines. Their messages have few fields, so this module encodes
//! them directly.

use std::net::SocketAddr;

use bytes::{BufMut as _, Bytes, BytesMut};
use h2::client::SendRequest;
use tokio::net::TcpStream;

use crate::failure::Failure;

/// The number of clients that share a connection.
pub(super) const PER_CONNECTION: u64 = 32;

/// An HTTP/2 connection that supports concurrent calls.
#[derive(Clone)]
pub(super) struct Connection {
    send: SendRequest<Bytes>,
    /// The protobuf package of the server's services.
    package: &'static str,
}

impl Connection {
    pub(super) async fn open(to: SocketAddr, package: &'static str) -> Result<Self, Failure> {
        let stream =
            TcpStream::connect(to).await.map_err(Failure::os("connecting to the server"))?;
        stream.set_nodelay(true).map_err(Failure::os("setting TCP_NODELAY"))?;
        let (send, connection) = h2::client::handshake(stream)
            .await
            .map_err(Failure::role("HTTP/2 handshake with the server"))?;
        tokio::spawn(connection);
        Ok(Self { send, package })
    }

    /// Calls `method` with an encoded message and returns the encoded response.
    pub(super) async fn call(&self, method: &str, message: &[u8]) -> Result<Bytes, Failure> {
        let failed = Failure::role::<h2::Error>;
        let mut send = self.send.clone().ready().await.map_err(failed("waiting for the server"))?;
        let request = http::Request::post(format!("http://127.0.0.1/{}.{method}", self.package))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(())
            .map_err(Failure::role("writing a request"))?;
        let (response, mut body) =
            send.send_request(request, false).map_err(failed("calling the server"))?;
        body.send_data(framed(message), true).map_err(failed("calling the server"))?;
        let (head, mut body) = response.await.map_err(failed("reading the response"))?.into_parts();
        let mut answer = BytesMut::new();
        while let Some(piece) = body.data().await {
            let piece = piece.map_err(failed("reading the response"))?;
            body.flow_control()
                .release_capacity(piece.len())
                .map_err(failed("reading the response"))?;
            answer.extend_from_slice(&piece);
        }
        let trailers = body.trailers().await.map_err(failed("reading the response"))?;
        // An error without a message has its status in the head.
        match trailers.as_ref().unwrap_or(&head.headers).get("grpc-status") {
            Some(status) if status == "0" && answer.len() >= 5 => Ok(answer.freeze().slice(5..)),
            status => {
                Err(Failure::Role(format!("the server answered {method} with status {status:?}")))
            }
        }
    }
}

/// The value of a protobuf field. A string or a nested message is `Bytes`.
#[derive(Clone, Copy)]
pub(super) enum Value<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

/// Encodes a protobuf message.
pub(super) fn message(fields: &[(u64, Value<'_>)]) -> Vec<u8> {
    let mut message = Vec::new();
    for &(field, value) in fields {
        let (wire_type, number, bytes) = match value {
            Value::Number(number) => (0, number, &[][..]),
            Value::Bytes(bytes) => (2, bytes.len() as u64, bytes),
        };
        put_varint(&mut message, field << 3 | wire_type);
        put_varint(&mut message, number);
        message.extend_from_slice(bytes);
    }
    message
}

fn put_varint(into: &mut Vec<u8>, mut number: u64) {
    while number > 0x7f {
        into.push(number.to_le_bytes()[0] | 0x80);
        number >>= 7;
    }
    into.push(number.to_le_bytes()[0]);
}

/// Prefixes a message with gRPC's five-byte header.
fn framed(message: &[u8]) -> Bytes {
    let mut frame = BytesMut::with_capacity(5 + message.len());
    frame.put_u8(0);
    frame.put_u32(u32::try_from(message.len()).expect("a benched message is small"));
    frame.put_slice(message);
    frame.freeze()
}

/// Iterates over the fields of a protobuf message, stopping at the first unreadable field.
pub(super) fn fields(mut message: &[u8]) -> impl Iterator<Item = (u64, Value<'_>)> {
    std::iter::from_fn(move || {
        let key = varint(&mut message)?;
        let value = match key & 7 {
            0 => Value::Number(varint(&mut message)?),
            2 => {
                let length = usize::try_from(varint(&mut message)?).ok()?;
                let (bytes, rest) = message.split_at_checked(length)?;
                message = rest;
                Value::Bytes(bytes)
            }
            _ => return None,
        };
        Some((key >> 3, value))
    })
}

pub(super) fn number(message: &[u8], wanted: u64) -> Option<u64> {
    fields(message).find_map(|field| match field {
        (field, Value::Number(number)) if field == wanted => Some(number),
        _ => None,
    })
}

fn varint(from: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for shift in (0..64).step_by(7) {
        let (&byte, rest) = from.split_first()?;
        *from = rest;
        number |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(number);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::{Value, framed, message, number};

    #[test]
    fn messages_use_the_protobuf_wire_format() {
        let frame = framed(&message(&[(1, Value::Bytes(b"key")), (2, Value::Bytes(&[7; 300]))]));
        assert_eq!(frame[..10], [0, 0, 0, 1, 52, 0x0a, 3, b'k', b'e', b'y']);
        assert_eq!(frame[10..13], [0x12, 0xac, 2], "300 takes two bytes");
        assert_eq!(message(&[(1, Value::Number(150))]), [0x08, 0x96, 1]);
        // Field 1: 150, field 4: 1.
        assert_eq!(number(&[0x08, 0x96, 1, 0x20, 1], 1), Some(150));
        assert_eq!(number(&[0x08, 0x96, 1, 0x20, 1], 4), Some(1));
        assert_eq!(number(&[0x08, 0x96], 1), None);
    }
}
