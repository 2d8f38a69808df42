//! What an exchange knows of its request, apart from the body.

use std::net::SocketAddr;
use std::sync::Arc;

use weir_balance::route::site::RoutePosition;
use weir_base::cold::unlikely;
use weir_base::id::ListenerSlot;
use weir_http::{Method, RequestHead, Version};
use weir_tls::ClientCertificate;

use super::facts::RequestFacts;
use super::grpc::GrpcCall;
use super::original::OriginalRequest;
use crate::upstreams::private;

/// The properties of a request that outlast its head.
pub(crate) struct RequestInfo {
    pub(crate) listener: ListenerSlot,
    /// Position of the matched route.
    pub(crate) route: Option<RoutePosition>,
    /// The address of the client, if a trusted proxy names it.
    pub(crate) named_client: Option<SocketAddr>,
    /// The certificate with which the client has authenticated.
    pub(crate) certificate: Option<Arc<ClientCertificate>>,
    /// The properties that rules may refer to; `None` if there are no rules.
    pub(crate) facts: Option<Box<RequestFacts>>,
    pub(crate) original: OriginalRequest,
    pub(crate) method: Method,
    pub(crate) version: Version,
    pub(crate) wants_upgrade: bool,
    /// True once the backend has agreed to a WebSocket.
    pub(crate) is_websocket: bool,
    /// True if the client waits for 100 (Continue) from the backend.
    pub(crate) wants_continue: bool,
    /// True if the backend may authenticate its connection by this request.
    pub(crate) authenticates: bool,
    pub(crate) grpc: Option<GrpcCall>,
}

impl Default for RequestInfo {
    #[inline(always)]
    fn default() -> RequestInfo {
        RequestInfo {
            listener: ListenerSlot(0),
            route: None,
            named_client: None,
            certificate: None,
            facts: None,
            original: OriginalRequest::default(),
            method: Method::Other,
            version: Version::Http11,
            wants_upgrade: false,
            is_websocket: false,
            wants_continue: false,
            authenticates: false,
            grpc: None,
        }
    }
}

impl RequestInfo {
    /// Stores the properties of a head that began to arrive at `began_micros`.
    #[inline(always)]
    pub(super) fn describe(&mut self, head: &RequestHead<'_, '_>, began_micros: u64) {
        self.method = head.method();
        self.version = head.version();
        self.wants_upgrade = head.upgrade().is_some();
        self.wants_continue = head.expects_continue();
        let credentials = head.field("authorization");
        self.authenticates = credentials.is_some_and(private::is_of_connection);
        if unlikely(matches!(self.version, Version::Http2 | Version::Http3)) {
            self.grpc = GrpcCall::from_head(head, began_micros);
        }
    }
}
