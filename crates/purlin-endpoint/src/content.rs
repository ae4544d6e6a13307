//! The kinds of request and response bodies. A declaration names them as types.

use std::marker::PhantomData;

use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};

/// No body.
#[derive(Debug)]
pub enum Empty {}

/// A `T` as JSON.
#[derive(Debug)]
pub struct Json<T>(PhantomData<T>);

/// JSON for which this crate's users have no Rust type. `S` gives its schema.
#[derive(Debug)]
pub struct Untyped<S = AnyObject>(PhantomData<S>);

/// The schema of a JSON object whose fields are not described.
#[derive(Debug)]
pub enum AnyObject {}

/// A request body of the kind `C` that may be omitted.
#[derive(Debug)]
pub struct Optional<C>(PhantomData<C>);

/// Server-Sent Events. The data of the main kind of event is a `T` as JSON.
#[derive(Debug)]
pub struct Events<T>(PhantomData<T>);

/// Data that is not one JSON document. `M` gives its media types.
#[derive(Debug)]
pub struct Data<M>(PhantomData<M>);

/// The media types of [`Data`].
pub trait Media {
    /// The media types that the endpoint accepts or sends.
    const TYPES: &'static [&'static str];
}

/// Raw bytes.
#[derive(Debug, Clone, Copy)]
pub struct Binary;

impl Media for Binary {
    const TYPES: &'static [&'static str] = &["application/octet-stream"];
}

/// Plain text.
#[derive(Debug)]
pub enum Text {}

impl Media for Text {
    const TYPES: &'static [&'static str] = &["text/plain"];
}

/// One JSON document per line.
#[derive(Debug)]
pub enum JsonLines {}

impl Media for JsonLines {
    const TYPES: &'static [&'static str] = &["application/x-ndjson"];
}

/// An encoded request body.
#[derive(Debug)]
pub enum Encoded {
    /// A JSON document.
    Json(Vec<u8>),
    /// Other data, or none.
    Data(Bytes),
}

/// A value that a client can send as a body of the kind `C`. `()` sends no body.
#[diagnostic::on_unimplemented(message = "this endpoint takes `{C}` as its body, not `{Self}`")]
pub trait Encode<C> {
    /// Encodes the value.
    ///
    /// # Errors
    /// If the value cannot be serialized as JSON.
    fn encode(self) -> serde_json::Result<Encoded>;
}

impl Encode<Empty> for () {
    fn encode(self) -> serde_json::Result<Encoded> {
        Ok(Encoded::Data(Bytes::new()))
    }
}

impl<C> Encode<Optional<C>> for () {
    fn encode(self) -> serde_json::Result<Encoded> {
        Ok(Encoded::Data(Bytes::new()))
    }
}

impl<'a, C, T: ?Sized> Encode<Optional<C>> for &'a T
where
    &'a T: Encode<C>,
{
    fn encode(self) -> serde_json::Result<Encoded> {
        Encode::<C>::encode(self)
    }
}

impl<T: Serialize> Encode<Json<T>> for &T {
    fn encode(self) -> serde_json::Result<Encoded> {
        serde_json::to_vec(self).map(Encoded::Json)
    }
}

/// Sends any JSON in place of the declared type, such as a user's input that only the node checks.
#[derive(Debug)]
pub struct Unchecked<T>(pub T);

impl<Declared, T: Serialize> Encode<Json<Declared>> for Unchecked<T> {
    fn encode(self) -> serde_json::Result<Encoded> {
        serde_json::to_vec(&self.0).map(Encoded::Json)
    }
}

impl<S, T: Serialize + ?Sized> Encode<Untyped<S>> for &T {
    fn encode(self) -> serde_json::Result<Encoded> {
        serde_json::to_vec(self).map(Encoded::Json)
    }
}

impl<M, T: Into<Bytes>> Encode<Data<M>> for T {
    fn encode(self) -> serde_json::Result<Encoded> {
        Ok(Encoded::Data(self.into()))
    }
}

/// A kind of response that a client reads completely. [`Events`] is not one.
pub trait Decode {
    /// The decoded body.
    type Output;

    /// Decodes a body.
    ///
    /// # Errors
    /// If the body is not the declared JSON.
    fn decode(body: &Bytes) -> serde_json::Result<Self::Output>;
}

/// The decoded response of the endpoint `E`.
pub type Decoded<E> = <<E as crate::Endpoint>::Response as Decode>::Output;

impl Decode for Empty {
    type Output = ();

    fn decode(_: &Bytes) -> serde_json::Result<()> {
        Ok(())
    }
}

impl<T: DeserializeOwned> Decode for Json<T> {
    type Output = T;

    fn decode(body: &Bytes) -> serde_json::Result<T> {
        serde_json::from_slice(body)
    }
}

impl<S> Decode for Untyped<S> {
    type Output = serde_json::Value;

    fn decode(body: &Bytes) -> serde_json::Result<Self::Output> {
        serde_json::from_slice(body)
    }
}

impl<M> Decode for Data<M> {
    type Output = Bytes;

    fn decode(body: &Bytes) -> serde_json::Result<Bytes> {
        Ok(body.clone())
    }
}
