//! Ties each peer request to the type of its response (decision 0127).
//!
//! A response has no type tag on the wire. The sender and the handler therefore both take its type
//! from one [`Rpc`] declaration.

use atoll_core::format::codec::DecodeError;
use atoll_core::format::{PeerRequest, decode_response, encode_response};
use atoll_core::model::RequestError;
use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::rpc::error::CallError;

/// The response of a handler that can fail.
pub type RpcResult<T> = Result<T, RequestError>;

/// A request to another node. [`PeerRequest::scope`] determines which nodes may send it.
pub trait Rpc: Sized {
    /// The wire enum that carries the request.
    type Message: Into<PeerRequest>;
    /// The type of the response, which is part of the wire format.
    type Response: Serialize + DeserializeOwned;

    fn into_message(self) -> Self::Message;

    /// Encodes the request for sending.
    fn encode(self) -> EncodedRpc<Self::Response> {
        let request: PeerRequest = self.into_message().into();
        EncodedRpc {
            bytes: request.encode(),
            is_change: request.is_change(),
            decode: Self::decode,
        }
    }

    /// Encodes a handler's response.
    fn respond(response: &Self::Response) -> Bytes {
        encode_response(response)
    }

    /// Decodes the output of [`Self::respond`].
    fn decode(response: &[u8]) -> Result<Self::Response, DecodeError> {
        decode_response(response)
    }
}

/// Declares requests of one wire enum, each as `Name(arguments) -> Response = message;`. Each name
/// becomes a tuple struct that implements [`Rpc`].
#[macro_export]
macro_rules! define_rpcs {
    ($message:ty: $(
        $(#[$doc:meta])*
        $name:ident $(($($field:ident: $field_type:ty),+))? -> $response:ty = $build:expr;
    )+) => {$(
        #[doc = concat!("Sends `", stringify!($build), "`.")]
        $(#[$doc])*
        pub struct $name $(($(pub $field_type),+))?;

        impl $crate::rpc::Rpc for $name {
            type Message = $message;
            type Response = $response;

            #[inline]
            fn into_message(self) -> $message {
                $(let Self($($field),+) = self;)?
                $build
            }
        }
    )+};
}

/// An encoded request whose response is a `T`. Cheap to clone.
pub struct EncodedRpc<T> {
    bytes: Bytes,
    is_change: bool,
    decode: fn(&[u8]) -> Result<T, DecodeError>,
}

impl<T> Clone for EncodedRpc<T> {
    fn clone(&self) -> Self {
        Self {
            bytes: self.bytes.clone(),
            ..*self
        }
    }
}

impl<T> EncodedRpc<T> {
    /// Returns [`PeerRequest::is_change`] for the request.
    pub fn is_change(&self) -> bool {
        self.is_change
    }

    /// Passes the request to a transport, and decodes the response.
    pub async fn send<F>(self, transport: impl FnOnce(Bytes) -> F) -> Result<T, RpcError>
    where
        F: Future<Output = Result<Bytes, CallError>>,
    {
        let response = transport(self.bytes).await?;
        Ok((self.decode)(&response)?)
    }
}

/// The reason why a request has no usable response.
#[derive(Debug, thiserror::Error)]
pub enum RpcError {
    #[error(transparent)]
    Call(#[from] CallError),
    #[error(transparent)]
    Decode(#[from] DecodeError),
}

impl From<RpcError> for CallError {
    fn from(error: RpcError) -> Self {
        match error {
            RpcError::Call(error) => error,
            RpcError::Decode(error) => Self::after_send(error.to_string()),
        }
    }
}

/// Discards whether the request may have run. Convert the error of a client's write to a
/// [`CallError`] instead.
impl From<RpcError> for RequestError {
    fn from(error: RpcError) -> Self {
        match error {
            RpcError::Call(error) => Self::unavailable(error.reason),
            RpcError::Decode(error) => error.into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use atoll_core::format::ChunkRequest;

    use super::*;
    use crate::rpc::calls::HasChunks;

    #[tokio::test]
    async fn typed_call_uses_the_wire_enum() {
        let response = HasChunks(Vec::new()).encode().send(|request| {
            assert_eq!(
                request,
                PeerRequest::Chunks(ChunkRequest::Has(Vec::new())).encode()
            );
            ready(Ok(HasChunks::respond(&Ok(vec![true]))))
        });
        assert_eq!(response.await.unwrap().unwrap(), [true]);
    }

    #[tokio::test]
    async fn request_with_a_malformed_response_may_have_run() {
        let response = HasChunks(Vec::new()).encode().send(|_| ready(Ok(Bytes::new())));
        assert!(CallError::from(response.await.unwrap_err()).may_have_run);
    }
}
