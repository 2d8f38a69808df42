//! `weir ctl shard move`: holds a key, runs the operator's command, and releases the key.
//!
//! Nothing depends on this process. If it dies, the hold expires and the key stays where it was.

use std::io;
use std::process::Command;
use std::time::Duration;

use axum::http::Method;
use serde_json::{Value, json};
use tokio::runtime::Builder;
use tokio::time::sleep;
use weir_cli::{MoveArgs, NodeOptions, stderr};
use weir_state::ConfirmedHold;

use super::client::{ApiReply, ApiRequest, ask};
use super::request::{hold_path, map_path, path};
use super::show::ResponseFormat;
use super::{CtlExit, complain, harmless, print_reply, rejected};

/// One slow response of the store should not end a move.
const HOLD_RETRIES: u32 = 2;
/// A release is repeated this often while the node or its store is unavailable.
const RELEASES_MAX: u32 = 20;
const ASK_AGAIN: Duration = Duration::from_millis(250);

/// Moves a key. `hold` is the request that holds it.
pub(super) fn run(node: &NodeOptions, args: &MoveArgs, hold: &ApiRequest) -> io::Result<CtlExit> {
    let key = &args.hold.entry.key;
    let to = &args.group;
    // A mistyped group must not pause the key.
    for group in args.from.iter().chain([to]) {
        let lookup = request(Method::GET, path(&["groups", group]), None);
        let reply = ask(node, &lookup)?;
        if !reply.done {
            return Ok(rejected(node, &lookup, &reply));
        }
    }
    progress(&format!(
        "holding {key:?}, and waiting for its requests in flight"
    ));
    let mut reply = ask(node, hold)?;
    for _ in 0..HOLD_RETRIES {
        if reply.status == 503 {
            progress("the node or its store is unavailable, trying again");
            reply = ask(node, hold)?;
        }
    }
    if !reply.done {
        return Ok(rejected(node, hold, &reply));
    }
    let held: ConfirmedHold = serde_json::from_value(reply.body)?;
    let from = match source(args, &held) {
        Ok(from) => from,
        Err(why) => {
            release(node, args, held.id, None)?;
            complain(&format!("{why}; {key:?} stays where it was"));
            return Ok(CtlExit::Rejected);
        }
    };
    progress(&format!("no node has a request of {key:?} at a backend"));
    // A copy from a group to itself could destroy the data.
    if from == to {
        progress(&format!(
            "{key:?} is in group {to} already, so nothing is copied"
        ));
    } else if let Some(command) = &args.run {
        progress(&format!("running {command}"));
        if let Err(error) = copy(command, args, from) {
            release(node, args, held.id, None)?;
            complain(&format!(
                "the command has failed ({error}); {key:?} stays where it was"
            ));
            return Ok(CtlExit::Rejected);
        }
    }
    let (request, reply) = release(node, args, held.id, Some(to))?;
    if reply.done {
        progress(&format!("{key:?} is served by group {to}"));
    }
    Ok(print_reply(
        node,
        &request,
        ResponseFormat::Change("released"),
        &reply,
    ))
}

/// Returns the group that has the data of a key; empty if that is unknown and not needed.
fn source<'a>(args: &'a MoveArgs, held: &'a ConfirmedHold) -> Result<&'a str, String> {
    match (&held.group, &args.from) {
        (Some(group), Some(from)) if group != from => {
            Err(format!("the key is in group {group}, not in {from}"))
        }
        (Some(group), _) | (None, Some(group)) => Ok(group),
        (None, None) if args.run.is_some() => {
            Err("the rule does not know which group has the data, so add --from GROUP".to_owned())
        }
        (None, None) => Ok(""),
    }
}

fn copy(command: &str, args: &MoveArgs, from: &str) -> io::Result<()> {
    let entry = &args.hold.entry;
    let status = Command::new("/bin/sh")
        .args(["-c", command])
        .env("WEIR_RULE", &entry.rule)
        .env("WEIR_KEY", &entry.key)
        .env("WEIR_FROM", from)
        .env("WEIR_TO", &args.group)
        // Standard output has only the response.
        .stdout(io::stderr())
        .status()?;
    if status.success() {
        Ok(())
    } else {
        Err(io::Error::other(status.to_string()))
    }
}

/// Ends the hold, and returns the request with its final response.
fn release(
    node: &NodeOptions,
    args: &MoveArgs,
    id: u64,
    to: Option<&str>,
) -> io::Result<(ApiRequest, ApiReply)> {
    let entry = &args.hold.entry;
    let release = request(
        Method::DELETE,
        hold_path(entry),
        Some(json!({"id": id, "to": to})),
    );
    let runtime = Builder::new_current_thread().enable_time().build()?;
    for attempt in 0..RELEASES_MAX {
        match ask(node, &release) {
            // An earlier attempt may have ended the hold.
            Ok(reply) if reply.status == 409 && attempt > 0 && to.is_some() => {
                if let Ok(found) = ask(node, &request(Method::GET, map_path(entry), None)) {
                    let has_moved = found.body["value"]["group"].as_str() == to;
                    return Ok((release, if has_moved { found } else { reply }));
                }
            }
            Ok(reply) if reply.status != 503 => return Ok((release, reply)),
            Ok(_) | Err(_) => {}
        }
        runtime.block_on(async { sleep(ASK_AGAIN).await });
    }
    Err(io::Error::other(
        "the release was not confirmed, because the node or its store is unavailable. Keep both \
         copies of the data until the hold has ended; then `weir explain` shows the one in use",
    ))
}

fn request(method: Method, target: String, body: Option<Value>) -> ApiRequest {
    ApiRequest {
        method,
        target,
        body,
        if_epoch: None,
        creates: false,
    }
}

fn progress(text: &str) {
    stderr::print_line(format_args!("{}", harmless(text)));
}
