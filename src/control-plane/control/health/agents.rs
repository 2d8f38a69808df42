//! Polls agents with HAProxy's agent protocol.
//!
//! A poll opens a connection, sends the configured text and reads one line.

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;
use weir_base::address::Address;
use weir_health::agent::LINE_BYTES_MAX;
use weir_health::status::HealthReason;
use weir_health::tracker::backend::agent::AgentReply;

use crate::health::checks::not_connected;
use crate::health::fetch::open;

/// Polls the agent at `address`.
pub(super) async fn ask(address: &Address, send: Option<&str>, within: Duration) -> AgentReply {
    let response = timeout(within, converse(address, send)).await;
    response.unwrap_or(Err(HealthReason::TIMED_OUT))
}

async fn converse(address: &Address, send: Option<&str>) -> AgentReply {
    let mut stream = open(address).await.map_err(not_connected)?;
    if let Some(send) = send {
        stream.write_all(send.as_bytes()).await.map_err(broken)?;
    }
    let mut response = Vec::with_capacity(LINE_BYTES_MAX);
    while response.len() < LINE_BYTES_MAX
        && !response.iter().any(|byte| matches!(byte, b'\r' | b'\n'))
    {
        if stream.read_buf(&mut response).await.map_err(broken)? == 0 {
            break;
        }
    }
    Ok(response)
}

fn broken(error: std::io::Error) -> HealthReason {
    format!("connection failed: {}", error.kind()).into()
}
