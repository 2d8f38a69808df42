//! HTTP/2 on the backends' end of simulated connections. Backends see each stream as a connection
//! of its own, with HTTP/1.1.

use weir_http::h2::{Connection, Http2Settings, Room, StreamEvent, StreamId};

use crate::tests::network::{End, Link, LinkId, Network, Notice};
use crate::tests::rule::Fate;

/// The HTTP/2 behavior of the backends in a network.
#[derive(Clone, Copy, Default)]
pub(super) struct Http2Backends {
    pub(super) settings: Http2Settings,
    /// Percentage of requests after which a backend ends the connection gracefully.
    pub(super) leave_percent: u64,
    /// The limit on streams that backends announce, if it differs from the limit that they apply.
    pub(super) announced: Option<u32>,
}

/// The backend's end of a connection.
pub(super) struct Http2End {
    connection: Connection,
    out: Vec<u8>,
    room: Room,
    streams: Vec<StreamEnd>,
    /// The stream that was opened last.
    last: Option<StreamId>,
}

struct StreamEnd {
    id: StreamId,
    link: LinkId,
    /// Bytes for which no window was open.
    unsent: Vec<u8>,
    /// Set if the backend has closed it; true for a reset.
    closes: Option<bool>,
}

impl Http2End {
    pub(super) fn new(backends: &Http2Backends) -> Http2End {
        let mut out = Vec::new();
        let connection = Connection::server(backends.settings, &mut out);
        if let Some(announced) = backends.announced {
            let end = 9 + usize::from(out[2]);
            let settings = out[9..end].chunks_exact_mut(6);
            for setting in settings.filter(|setting| setting[..2] == [0, 3]) {
                setting[2..].copy_from_slice(&announced.to_be_bytes());
            }
        }
        Http2End {
            connection,
            out,
            room: Room::default(),
            streams: Vec::new(),
            last: None,
        }
    }

    /// Sends what the windows permit, and ends the streams whose response is complete.
    fn send(&mut self) {
        let (connection, out) = (&mut self.connection, &mut self.out);
        self.streams.retain_mut(|stream| {
            let mut is_complete = false;
            while !stream.unsent.is_empty() {
                let before = out.len();
                let used = connection.send(stream.id, &stream.unsent, out);
                is_complete |= ends_stream(&out[before..]);
                if used == 0 {
                    return true;
                }
                stream.unsent.drain(..used);
            }
            if is_complete || stream.closes.is_some() {
                connection.close(stream.id, stream.closes == Some(true), out);
            }
            !is_complete && stream.closes.is_none()
        });
    }
}

/// Whether one of these frames ends its stream.
fn ends_stream(mut frames: &[u8]) -> bool {
    while let [a, b, c, kind, flags, ..] = frames {
        if matches!(kind, 0 | 1) && flags & 1 != 0 {
            return true;
        }
        frames = &frames[9 + u32::from_be_bytes([0, *a, *b, *c]) as usize..];
    }
    false
}

impl Network {
    /// Handles what happens to a connection with HTTP/2, and notifies its backend.
    pub(super) fn demultiplex(&mut self, id: LinkId, notice: Notice) {
        let now = self.clock.micros();
        let Some(end) = &mut self.links[id].http2 else {
            return;
        };
        let received = match notice {
            Notice::Bytes(bytes) => bytes,
            Notice::Connected => return self.flush_frames(id),
            Notice::Timer => return,
            Notice::Ended | Notice::Reset => {
                let streams = std::mem::take(&mut end.streams);
                for stream in streams {
                    self.notify(stream.link, Notice::Reset);
                }
                return self.close(id, End::Peer, false);
            }
        };
        let (mut input, mut notices) = (&received[..], Vec::new());
        let (room, out) = (&mut end.room, &mut end.out);
        while let Some(event) = end
            .connection
            .receive(&mut input, now, room, out)
            .expect("frames that RFC 9113 permits")
        {
            match event {
                StreamEvent::Message { stream, bytes, .. } => {
                    notices.push((stream, Notice::Bytes(bytes.to_vec())));
                }
                StreamEvent::Reset { stream, .. } => notices.push((stream, Notice::Reset)),
                StreamEvent::GoAway { .. } | StreamEvent::WindowOpened { .. } => {}
            }
        }
        for (stream, notice) in notices {
            self.notify_stream(id, stream, notice);
        }
        self.flush_frames(id);
    }

    fn notify_stream(&mut self, id: LinkId, stream: StreamId, notice: Notice) {
        let Some(end) = &mut self.links[id].http2 else {
            return;
        };
        let known = end.streams.iter().find(|known| known.id == stream);
        let link = match (known, &notice) {
            (Some(known), _) => known.link,
            // The response was sent before the request was complete.
            (None, Notice::Reset) => return end.connection.close(stream, true, &mut end.out),
            (None, _) if end.last >= Some(stream) => return,
            (None, _) => self.open_stream(id, stream),
        };
        let is_reset = matches!(notice, Notice::Reset);
        self.notify(link, notice);
        if let Some(end) = &mut self.links[id].http2 {
            end.connection.pass_on(stream, 0, &mut end.out);
            if is_reset {
                end.streams.retain(|known| known.id != stream);
                end.connection.close(stream, true, &mut end.out);
            }
        }
    }

    /// Adds a connection for a stream.
    fn open_stream(&mut self, id: LinkId, stream: StreamId) -> LinkId {
        let link = self.links.len();
        let owner = self.links[id].owner.clone();
        let mut opened = Link::new(owner, ([0, 0, 0, 0], 0).into(), Fate::Fine);
        opened.connected = true;
        opened.parent = Some(id);
        self.links.push(opened);
        let leaves = self.http2_backends.map_or(0, |it| it.leave_percent);
        let leaves = self.rng.percent(leaves);
        if let Some(end) = &mut self.links[id].http2 {
            end.last = Some(stream);
            end.streams.push(StreamEnd {
                id: stream,
                link,
                unsent: Vec::new(),
                closes: None,
            });
            if leaves {
                end.connection.leave(&mut end.out);
            }
        }
        self.notify(link, Notice::Connected);
        link
    }

    /// Sends bytes of a backend on its stream. If `closes` is set, then ends the stream, by a reset
    /// if it is true.
    pub(super) fn send_on_stream(&mut self, link: LinkId, bytes: &[u8], closes: Option<bool>) {
        let Some(id) = self.links[link].parent else {
            return;
        };
        if let Some(end) = &mut self.links[id].http2
            && let Some(stream) = end.streams.iter_mut().find(|stream| stream.link == link)
        {
            stream.unsent.extend_from_slice(bytes);
            stream.closes = stream.closes.or(closes);
            self.flush_frames(id);
        }
    }

    fn flush_frames(&mut self, id: LinkId) {
        let Some(end) = &mut self.links[id].http2 else {
            return;
        };
        end.send();
        let (out, is_over) = (std::mem::take(&mut end.out), end.connection.is_over());
        self.links[id].to(End::Worker).flying.extend(out);
        if is_over {
            self.finish(id, End::Peer)
        } else {
            self.push(id, End::Worker)
        }
    }
}
