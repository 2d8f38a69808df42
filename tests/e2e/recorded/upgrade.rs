//! Records the messages of a real upgrade, by passing them on between the two processes. The crate
//! `control` tests that they can be read; here, a process of a release begins a takeover.

use std::collections::BTreeMap;
use std::fs;
use std::io::{IoSlice, IoSliceMut, Read as _, Write as _};
use std::mem::MaybeUninit;
use std::net::Shutdown;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::{Arc, Mutex};
use std::thread;

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use rustix::process::Signal;
use serde_json::{Map, Value, json};
use weir_fixtures::recorded::Recording;

use crate::support::{Nodes, Proxy, Settings, Upstream, eventually};

const FILE: &str = "upgrade.json";
const SOCKET: &str = "[upgrade]\nsocket = \"DIRECTORY/up.sock\"";
const KINDS: [&str; 11] = [
    "Ask", "Config", "Granted", "Keep", "Serves", "Serving", "Signal", "Sockets", "State", "Uses",
    "Yours",
];

/// The longest message of each kind.
type Messages = Mutex<BTreeMap<String, Value>>;

fn receive(mut stream: &UnixStream) -> Option<(Value, Vec<OwnedFd>)> {
    let mut length = [0; 4];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(128))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let parts = &mut [IoSliceMut::new(&mut length)];
    let flags = RecvFlags::WAITALL | RecvFlags::CMSG_CLOEXEC;
    if recvmsg(stream, parts, &mut control, flags).ok()?.bytes < 4 {
        return None;
    }
    let mut descriptors = Vec::new();
    for message in control.drain() {
        if let RecvAncillaryMessage::ScmRights(received) = message {
            descriptors.extend(received);
        }
    }
    let mut text = vec![0; u32::from_be_bytes(length) as usize];
    stream.read_exact(&mut text).ok()?;
    Some((serde_json::from_slice(&text).unwrap(), descriptors))
}

fn send(mut stream: &UnixStream, message: &Value, descriptors: &[OwnedFd]) -> Option<()> {
    let text = message.to_string();
    let length = u32::try_from(text.len()).unwrap().to_be_bytes();
    let descriptors: Vec<_> = descriptors.iter().map(AsFd::as_fd).collect();
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(128))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    assert!(control.push(SendAncillaryMessage::ScmRights(&descriptors)));
    let parts = [IoSlice::new(&length)];
    sendmsg(stream, &parts, &mut control, SendFlags::NOSIGNAL).ok()?;
    stream.write_all(text.as_bytes()).ok()
}

fn note(messages: &Messages, message: &Value) {
    let first_key = message.as_object().and_then(|object| object.keys().next());
    let kind = first_key.map(String::as_str).or(message.as_str()).unwrap();
    let mut messages = messages.lock().unwrap();
    let longest = messages.entry(kind.to_owned()).or_default();
    if longest.to_string().len() < message.to_string().len() {
        longest.clone_from(message);
    }
}

fn pass_on(from: &UnixStream, to: &UnixStream, messages: &Messages) {
    while let Some((message, descriptors)) = receive(from) {
        note(messages, &message);
        send(to, &message, &descriptors);
    }
    let _ = to.shutdown(Shutdown::Both);
}

/// Begins a takeover, and returns the first reply.
fn ask(proxy: &Proxy, message: &Value) -> Value {
    let stream = UnixStream::connect(proxy.directory().join("up.sock")).unwrap();
    send(&stream, message, &[]).unwrap();
    receive(&stream).unwrap().0
}

fn ask_in(oldest: u8, newest: u8) -> Value {
    json!({"Ask": {"protocol": oldest, "newest_protocol": newest, "pid": 1, "version": "9.0.0"}})
}

fn record(recording: &Recording) {
    let upstreams = [Upstream::named("a"), Upstream::named("b")];
    let settings = Settings::http_to(&[])
        .member(&upstreams[0], "id = \"a\"\nrequests_max = 10")
        .member(&upstreams[1], "id = \"b\"")
        .group_with("check", "{ interval = \"100ms\" }")
        .listener("secure", "http")
        .to("app")
        .with("tls", "{}")
        .with("http3", "{}")
        .section(SOCKET);
    let nodes = Nodes::new(1);
    let mut proxy = settings.section(&nodes.section(0)).start();
    let messages = Arc::new(Messages::default());
    note(&messages, &ask(&proxy, &ask_in(200, 200)));
    eventually("the upgrade has failed", || {
        proxy.status()["node"]["upgrades_failed"] == 1
    });
    let api = proxy.api();
    api.post("/v1/groups/app/backends/b/maint", json!({}))
        .epoch();
    // This connection keeps the old process running.
    let mut client = proxy.client();
    assert_eq!(client.get("/").status(), 200);

    let path = proxy.directory().join("up.sock");
    let moved = proxy.directory().join("old.sock");
    fs::rename(&path, &moved).unwrap();
    let listener = UnixListener::bind(path).unwrap();
    let noted = Arc::clone(&messages);
    thread::spawn(move || {
        let (new, _) = listener.accept().unwrap();
        let old = UnixStream::connect(moved).unwrap();
        thread::scope(|scope| {
            scope.spawn(|| pass_on(&new, &old, &noted));
            pass_on(&old, &new, &noted);
        });
    });
    let mut old = proxy.take_over();
    let change = api.patch("/v1/groups/app?wait=node", json!({"retries": 4}));
    change.expect(200);
    proxy.signal(Signal::USR1);
    eventually("each kind of message was sent", || {
        let messages = messages.lock().unwrap();
        KINDS.iter().all(|kind| messages.contains_key(*kind))
    });
    old.kill().unwrap();
    old.wait().unwrap();
    let messages: Map<String, Value> = messages.lock().unwrap().clone().into_iter().collect();
    recording.write_json(FILE, &messages.into());
}

#[test]
fn recorded_release_may_take_over_and_a_distant_one_may_not() {
    if let Some(recording) = Recording::requested() {
        record(&recording);
    }
    let upstream = Upstream::named("a");
    let proxy = Settings::http_to(&[&upstream]).section(SOCKET).start();
    let recordings = Recording::all().into_iter();
    let recorded = recordings.map(|recording| (recording.read_json(FILE)["Ask"].take(), "Sockets"));
    let others = [(ask_in(1, 200), "Sockets"), (ask_in(200, 201), "Keep")];
    for (failures, (message, kind)) in (1..).zip(recorded.chain(others)) {
        let reply = ask(&proxy, &message);
        assert!(reply.get(kind).is_some(), "{message}: {reply}");
        eventually("the process continues", || {
            proxy.status()["node"]["upgrades_failed"] == failures
        });
    }
    let log = proxy.stderr();
    assert!(
        log.contains("upgrade messages of formats 200 to 201"),
        "{log}"
    );
}
