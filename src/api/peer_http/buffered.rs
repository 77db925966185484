//! The framing of `Atoll-Target` requests below feature level 3: one peer request and one response.
//!
//! Remove this module when `FeatureLevel::OLDEST` reaches level 3.

use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::rpc::calls::RelayHttp;
use atoll_cluster::rpc::{CallError, Rpc, query};
use atoll_core::format::{RelayOutcome, RelayedRequest, RelayedResponse, codec};
use atoll_core::model::cluster::PeerNode;
use atoll_runtime::env::Connection;
use bytes::Bytes;

use crate::NativeApi;
use crate::peer_http::ciphers;
use crate::peer_http::client::PeerHttpError;
use crate::peer_http::server::{ArrivalPath, encode_complete, unseal};
use crate::relay::inbound::execute;

/// Returns the encryption context of a request, which prevents a replay to or from another node.
pub fn request_context(from: PeerNode, to: PeerNode) -> Vec<u8> {
    format!("request from {from} to {to}").into_bytes()
}

/// Returns the encryption context that binds a response to its request.
fn response_context(sealed_request: &[u8]) -> [u8; 32] {
    blake3::hash(sealed_request).into()
}

/// Sends a request and waits for its response. Returns `None` if the response is invalid.
pub(crate) async fn exchange(
    api: &NativeApi,
    connection: &dyn Connection,
    request: &RelayedRequest,
    timeout: Duration,
) -> Result<Option<RelayedResponse>, PeerHttpError> {
    let context = request_context(api.data.relay.local(), connection.peer().into());
    for cipher in ciphers(&api.security) {
        let sealed = Bytes::from(cipher.seal(&context, codec::encode(request)));
        let outcome = query::call(connection, RelayHttp(sealed.clone()).encode(), timeout).await;
        match outcome.map_err(CallError::from)? {
            RelayOutcome::Response(response) => {
                let opened = cipher.open(&response_context(&sealed), &response);
                return Ok(opened.and_then(|bytes| codec::decode("a relayed response", &bytes).ok()));
            }
            RelayOutcome::NotServing => return Err(PeerHttpError::NotServing),
            RelayOutcome::Overloaded => return Err(PeerHttpError::Overloaded),
            RelayOutcome::KeyMismatch => {}
        }
    }
    Err(PeerHttpError::KeyMismatch)
}

/// Executes an encrypted request, and returns the encoded [`RelayOutcome`].
pub(super) async fn serve(api: &Arc<NativeApi>, from: PeerNode, sealed: &[u8]) -> Bytes {
    let context = request_context(from, api.data.relay.local());
    let Some((request, cipher)) = unseal(&api.security, &context, sealed) else {
        return RelayHttp::respond(&RelayOutcome::KeyMismatch);
    };
    let response = encode_complete(execute(Arc::clone(api), from, request, ArrivalPath::Link).await);
    let sealed = cipher.seal(&response_context(sealed), codec::encode(&response));
    Bytes::from_owner(ChargedOutcome {
        encoded: RelayHttp::respond(&RelayOutcome::Response(sealed.into())),
        _body: response.body,
    })
}

/// An encoded outcome that keeps the response body, and thus its admission control charge, alive
/// until the peer has read the outcome.
struct ChargedOutcome {
    encoded: Bytes,
    _body: Bytes,
}

impl AsRef<[u8]> for ChargedOutcome {
    fn as_ref(&self) -> &[u8] {
        &self.encoded
    }
}
