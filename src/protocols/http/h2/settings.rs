//! SETTINGS frames: the limits that we set for the peer, and those that it sets for us (RFC 9113
//! section 6.5).

use super::flow_control::INITIAL;
use super::frame::{ErrorCode, FrameKind, number, write_frame, write_window_update};

/// The largest number of a stream, and the largest window.
pub(super) const NUMBER_MAX: u32 = i32::MAX as u32;

/// The limits that we set for the peer.
#[derive(Clone, Copy, Debug)]
pub struct Http2Settings {
    /// Maximum number of streams that are open at the same time. For a client, the number that it
    /// assumes until the server has sent its settings.
    pub concurrent_streams: u32,
    /// Bytes of DATA that the peer may send on a stream before we have forwarded them.
    pub stream_window: u32,
    /// The same for all streams together; not less than 65,535.
    pub connection_window: u32,
    /// Maximum length of a head in bytes, measured in its HTTP/1.1 form.
    pub head_bytes: usize,
}

impl Default for Http2Settings {
    fn default() -> Self {
        Self {
            concurrent_streams: 100,
            stream_window: 64 * 1024,
            connection_window: 1024 * 1024,
            head_bytes: 16 * 1024,
        }
    }
}

impl Http2Settings {
    /// Returns the window of the connection. It can only be larger than the initial one.
    pub(super) fn connection_window(self) -> u32 {
        self.connection_window.max(INITIAL)
    }

    /// Appends the first frames of a connection (RFC 9113 section 3.4).
    pub(super) fn write(self, is_client: bool, out: &mut Vec<u8>) {
        let head_bytes = u32::try_from(self.head_bytes).unwrap_or(u32::MAX);
        let own: [(u8, u32); 4] = [
            // Only a client may disable server push.
            (2, 0),
            (3, self.concurrent_streams),
            (4, self.stream_window),
            (6, head_bytes),
        ];
        let used = own.iter().skip(usize::from(!is_client));
        let payload: Vec<u8> = used
            .flat_map(|(id, value)| {
                let [a, b, c, d] = value.to_be_bytes();
                [0, *id, a, b, c, d]
            })
            .collect();
        write_frame(out, FrameKind::Settings, 0, 0, &payload);
        let more = self.connection_window() - INITIAL;
        if more > 0 {
            write_window_update(out, 0, more);
        }
    }
}

/// The settings of the peer that concern us.
#[derive(Clone, Copy, Debug)]
pub(super) struct PeerSettings {
    /// The initial window of a stream.
    pub(super) window: u32,
    /// Maximum number of streams that we may have open at the same time.
    pub(super) streams: u32,
}

impl PeerSettings {
    pub(super) fn new(streams: u32) -> Self {
        Self {
            window: INITIAL,
            streams,
        }
    }

    /// Applies the payload of a SETTINGS frame (RFC 9113 section 6.5.2).
    pub(super) fn apply(&mut self, payload: &[u8], is_client: bool) -> Result<(), ErrorCode> {
        for setting in payload.chunks_exact(6) {
            let value = number(&setting[2..]);
            match (u16::from_be_bytes([setting[0], setting[1]]), value) {
                (2, 0) => {}
                (2, 1) if is_client => {}
                (2, _) => return Err(ErrorCode::Protocol),
                (3, _) => self.streams = value,
                (4, 0..=NUMBER_MAX) => self.window = value,
                (4, _) => return Err(ErrorCode::FlowControl),
                // Ignored: our frames never exceed the size that every peer must accept.
                (5, 0x4000..=0xff_ffff) => {}
                (5, _) => return Err(ErrorCode::Protocol),
                _ => {}
            }
        }
        Ok(())
    }
}
