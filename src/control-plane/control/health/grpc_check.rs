//! Health checks by gRPC (`grpc.health.v1`): the request, and what its response means.

use axum::body::Body;
use axum::http::{Request, Response, header};
use hyper::body::Incoming;
use prost::Message as _;
use weir_base::limits::CHECK_BODY_BYTES_MAX;
use weir_health::status::HealthReason;
use weir_host::http_client::next_frame;

/// Number of bytes before a message. They say whether it is compressed, and how long it is.
const PREFIX_BYTES: usize = 5;

const SERVING: i32 = 1;
const NOT_SERVING: i32 = 2;

#[derive(Clone, PartialEq, prost::Message)]
struct HealthCheckRequest {
    #[prost(string, tag = "1")]
    service: String,
}

#[derive(Clone, PartialEq, prost::Message)]
struct HealthCheckResponse {
    #[prost(int32, tag = "1")]
    status: i32,
}

/// Returns the request for the health of a service; an empty name stands for the whole server.
pub(super) fn request(
    service: &str,
    scheme: &str,
    host: &str,
) -> Result<Request<Body>, axum::http::Error> {
    let service = service.to_owned();
    let message = HealthCheckRequest { service }.encode_to_vec();
    let length = u32::try_from(message.len()).unwrap_or(u32::MAX);
    let body = [&[0], &length.to_be_bytes()[..], &message].concat();
    Request::post(format!("{scheme}://{host}/grpc.health.v1.Health/Check"))
        .header(header::USER_AGENT, "weir")
        .header(header::CONTENT_TYPE, "application/grpc")
        .header(header::TE, "trailers")
        .body(Body::from(body))
}

/// Checks that the response reports the service as serving.
pub(super) async fn verify(response: Response<Incoming>) -> Result<(), HealthReason> {
    if response.status() != 200 {
        return Err(format!("status {}", response.status().as_u16()).into());
    }
    let mut result = response.headers().get("grpc-status").cloned();
    let mut message = Vec::new();
    let mut body = response.into_body();
    while let Some(frame) = next_frame(&mut body).await {
        let frame = frame.map_err(|_| "the response is incomplete")?;
        match frame.into_data() {
            Ok(data) if message.len() + data.len() <= CHECK_BODY_BYTES_MAX => {
                message.extend_from_slice(&data);
            }
            Ok(_) => return Err("the response is too long".into()),
            Err(frame) => {
                let trailers = frame.into_trailers().unwrap_or_default();
                result = trailers.get("grpc-status").cloned();
            }
        }
    }
    match result.as_ref().map(|result| result.as_bytes()) {
        Some(b"0") => read_status(&message),
        Some(other) => Err(match std::str::from_utf8(other).map(str::parse::<u32>) {
            Ok(Ok(number)) => format!("grpc-status {number}").into(),
            _ => "invalid grpc-status".into(),
        }),
        None => Err("no grpc-status".into()),
    }
}

fn read_status(message: &[u8]) -> Result<(), HealthReason> {
    let message = message.get(PREFIX_BYTES..).unwrap_or_default();
    match HealthCheckResponse::decode(message).map(|response| response.status) {
        Ok(SERVING) => Ok(()),
        Ok(NOT_SERVING) => Err("NOT_SERVING".into()),
        Ok(other) => Err(format!("serving status {other}").into()),
        Err(_) => Err("invalid gRPC message".into()),
    }
}
