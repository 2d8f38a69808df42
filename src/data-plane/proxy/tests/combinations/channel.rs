//! Either end of a TCP connection, with or without TLS and HTTP/2. Its user sends and receives
//! HTTP/1.1, and is polled by the run.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};

use weir_fixtures::certificates::rustls;
use weir_http::h2::{self, Http2Settings, Room, StreamEvent, StreamId};

use crate::tests::network::{End, LinkId, Network, Notice, Peer};

/// Keeps what happens to connections until their owner is polled.
#[derive(Default)]
pub(super) struct Mailbox(pub(super) Vec<(LinkId, Notice)>);

impl Peer for Mailbox {
    fn notice(&mut self, _network: &mut Network, link: LinkId, notice: Notice) {
        self.0.push((link, notice));
    }
}

/// A stream of HTTP/2, or `None` for a whole connection without HTTP/2.
pub(super) type Stream = Option<StreamId>;

pub(super) enum Input {
    Bytes(Stream, Vec<u8>),
    Reset(Stream),
}

pub(super) struct Channel {
    link: LinkId,
    tls: Option<rustls::Connection>,
    http2: Option<h2::Connection>,
    /// True until the first bytes show whether the other end uses HTTP/2.
    offers_http2: bool,
    /// Plain bytes that the next flush sends.
    out: Vec<u8>,
    /// For each stream, the bytes that wait for a window, and whether it is closed after them.
    unsent: BTreeMap<StreamId, (Vec<u8>, bool)>,
    is_open: bool,
}

impl Channel {
    pub(super) fn new(link: LinkId, tls: Option<rustls::Connection>) -> Channel {
        Channel {
            link,
            tls,
            http2: None,
            offers_http2: false,
            out: Vec::new(),
            unsent: BTreeMap::new(),
            is_open: true,
        }
    }

    pub(super) fn begin_http2_as_client(&mut self) {
        let settings = Http2Settings::default();
        self.http2 = Some(h2::Connection::client(settings, "https", &mut self.out));
    }

    /// Makes this end a server that speaks HTTP/2, and HTTP/1.1 for WebSockets.
    pub(super) fn offer_http2(&mut self) {
        self.offers_http2 = true;
    }

    /// Returns the name that the other end has asked this server for.
    pub(super) fn server_name(&self) -> Option<&str> {
        match self.tls.as_ref()? {
            rustls::Connection::Server(server) => server.server_name(),
            rustls::Connection::Client(_) => None,
        }
    }

    pub(super) fn is_open(&self) -> bool {
        self.is_open
    }

    pub(super) fn is_handshaking(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| tls.is_handshaking())
    }

    /// Reports whether a further request can be sent.
    pub(super) fn is_usable(&self) -> bool {
        self.is_open
            && self
                .http2
                .as_ref()
                .is_none_or(|http2| http2.streams_left() > 0)
    }

    pub(super) fn open_stream(&mut self) -> Stream {
        self.http2.as_mut().map(|http2| http2.open().unwrap())
    }

    pub(super) fn send(&mut self, stream: Stream, bytes: &[u8]) {
        match stream {
            Some(id) => self.unsent.entry(id).or_default().0.extend(bytes),
            None => self.out.extend(bytes),
        }
    }

    /// Closes a stream after all its bytes have been sent.
    pub(super) fn finish(&mut self, stream: Stream) {
        if let Some(id) = stream {
            self.unsent.entry(id).or_default().1 = true;
        }
    }

    /// Closes a stream at once, by a reset if its exchange is incomplete.
    pub(super) fn cancel(&mut self, stream: Stream) {
        if let (Some(http2), Some(id)) = (&mut self.http2, stream) {
            self.unsent.remove(&id);
            http2.close(id, true, &mut self.out);
        }
    }

    /// Handles a notice. If the other end has finished or failed, this end is closed as well.
    pub(super) fn receive(&mut self, network: &mut Network, notice: Notice) -> Vec<Input> {
        let bytes = match notice {
            Notice::Bytes(bytes) if self.is_open => bytes,
            Notice::Ended => {
                self.close(network, false);
                return Vec::new();
            }
            Notice::Reset => {
                self.is_open = false;
                return Vec::new();
            }
            _ => return Vec::new(),
        };
        let (plain, is_last) = self.decrypt(bytes);
        let inputs = self.demultiplex(plain, network.clock.micros());
        if is_last {
            self.close(network, false);
        }
        inputs
    }

    pub(super) fn flush(&mut self, network: &mut Network) {
        if !self.is_open {
            return;
        }
        if let Some(http2) = &mut self.http2 {
            self.unsent.retain(|id, (bytes, is_finished)| {
                while !bytes.is_empty() {
                    match http2.send(*id, bytes, &mut self.out) {
                        0 => return true,
                        used => bytes.drain(..used),
                    };
                }
                if *is_finished {
                    http2.close(*id, false, &mut self.out);
                }
                false
            });
        }
        let mut bytes = std::mem::take(&mut self.out);
        if let Some(tls) = &mut self.tls {
            if !bytes.is_empty() {
                tls.set_buffer_limit(None);
                tls.writer().write_all(&std::mem::take(&mut bytes)).unwrap();
            }
            while tls.wants_write() {
                tls.write_tls(&mut bytes).unwrap();
            }
        }
        if !bytes.is_empty() {
            network.send(self.link, &bytes);
        }
    }

    pub(super) fn close(&mut self, network: &mut Network, by_reset: bool) {
        if !self.is_open {
            return;
        }
        if !by_reset {
            self.tls.iter_mut().for_each(|tls| tls.send_close_notify());
            self.flush(network);
        }
        self.is_open = false;
        network.close(self.link, End::Peer, by_reset);
    }

    /// Returns the plain bytes, and whether TLS has ended after them.
    fn decrypt(&mut self, bytes: Vec<u8>) -> (Vec<u8>, bool) {
        let Some(tls) = &mut self.tls else {
            return (bytes, false);
        };
        let mut records = &bytes[..];
        let mut plain = Vec::new();
        while !records.is_empty() {
            tls.read_tls(&mut records).unwrap();
            let state = tls.process_new_packets();
            // The error only says that no more bytes are available.
            let _ = tls.reader().read_to_end(&mut plain);
            if !state.is_ok_and(|state| !state.peer_has_closed()) {
                return (plain, true);
            }
        }
        (plain, false)
    }

    fn demultiplex(&mut self, plain: Vec<u8>, now: u64) -> Vec<Input> {
        if plain.is_empty() {
            return Vec::new();
        }
        let is_http2 = match &self.tls {
            Some(tls) => tls.alpn_protocol() == Some(b"h2"),
            None => !plain.starts_with(b"G"),
        };
        if std::mem::take(&mut self.offers_http2) && is_http2 {
            let settings = Http2Settings::default();
            self.http2 = Some(h2::Connection::server(settings, &mut self.out));
        }
        let Some(http2) = &mut self.http2 else {
            return vec![Input::Bytes(None, plain)];
        };
        let mut frames = &plain[..];
        let mut room = Room::default();
        let mut inputs = Vec::new();
        while let Some(event) = http2
            .receive(&mut frames, now, &mut room, &mut self.out)
            .expect("valid frames")
        {
            match event {
                StreamEvent::Message { stream, bytes, .. } => {
                    inputs.push(Input::Bytes(Some(stream), bytes.to_vec()));
                    http2.pass_on(stream, now, &mut self.out);
                }
                StreamEvent::Reset { stream, .. } => inputs.push(Input::Reset(Some(stream))),
                StreamEvent::GoAway { .. } | StreamEvent::WindowOpened { .. } => {}
            }
        }
        inputs
    }
}
