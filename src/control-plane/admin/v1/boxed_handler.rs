//! Gives all handlers the same type.
//!
//! axum compiles its stack of services for each type of handler, and proves at each layer that the
//! future is `Send`. With a hundred endpoints, that took half of the time to compile this crate.

use std::pin::Pin;
use std::sync::Arc;

use axum::extract::Request;
use axum::handler::Handler;
use axum::response::Response;

use crate::ApiContext;

type ResponseFuture = Pin<Box<dyn Future<Output = Response> + Send>>;

#[derive(Clone)]
pub(super) struct BoxedHandler(
    Arc<dyn Fn(Request, Arc<ApiContext>) -> ResponseFuture + Send + Sync>,
);

impl BoxedHandler {
    pub(super) fn new<T>(
        handler: impl Handler<T, Arc<ApiContext>, Future = ResponseFuture>,
    ) -> BoxedHandler {
        BoxedHandler(Arc::new(move |request, sources| {
            handler.clone().call(request, sources)
        }))
    }
}

impl Handler<(), Arc<ApiContext>> for BoxedHandler {
    type Future = ResponseFuture;

    fn call(self, request: Request, sources: Arc<ApiContext>) -> ResponseFuture {
        self.0(request, sources)
    }
}
