//! The records of TLS 1.3 (RFC 8446 sections 5 and 7), for a session that goes to another process.
//! rustls can give out the keys of a session, but cannot take them back.
//!
//! A nonce must never be used twice with one key. [`TrafficKey::next_nonce`] is the only source of
//! nonces and counts each one, and a count starts again only with a new key. Whoever passes a
//! [`SessionState`] on must see to it that only one of the copies ever sends.

use aws_lc_rs::aead::{self, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::hkdf::{self, KeyType, Prk};
use rustls::{
    AlertDescription, ConnectionTrafficSecrets, ContentType, Error, ExtractedSecrets,
    HandshakeType, InvalidMessage, PeerMisbehaved,
};
use zeroize::Zeroizing;

use crate::session::{FRAGMENT_BYTES_MAX, Output};

/// The size of the longest traffic secret. Shorter ones are followed by zeros.
pub const TRAFFIC_SECRET_BYTES: usize = 48;

pub(crate) const HEADER_BYTES: usize = 5;
const TAG_BYTES: usize = 16;
const CIPHERTEXT_BYTES_MAX: usize = FRAGMENT_BYTES_MAX + 256;

/// Maximum number of records that a key encrypts, as in rustls (RFC 8446 section 5.5).
const RECORDS_MAX: u64 = 1 << 24;

/// Maximum number of key updates, warnings and empty records in a row, as in rustls.
const IDLE_MESSAGES_MAX: u8 = 32;

/// Maximum number of key updates that are searched for the key that rustls has.
const UPDATES_MAX: usize = 1 << 16;

const KEY_UPDATE_HEADER: [u8; 4] = [24, 0, 0, 1];
const WARNING: u8 = 1;
const FATAL: u8 = 2;

/// A traffic secret. It stays in one place in memory, and is wiped there.
pub(crate) struct TrafficSecret(Box<Zeroizing<[u8; TRAFFIC_SECRET_BYTES]>>);

/// All that another process needs to continue a session.
pub struct SessionState<'s> {
    /// The number of the cipher suite.
    pub suite: u16,
    pub sending_secret: &'s [u8; TRAFFIC_SECRET_BYTES],
    pub receiving_secret: &'s [u8; TRAFFIC_SECRET_BYTES],
    /// The numbers of records since the last key update in each direction.
    pub records_sent: u64,
    pub records_received: u64,
    /// True if the other end has asked for a key update, which precedes the next record.
    pub owes_key_update: bool,
    /// The beginning of a record, still encrypted.
    pub partial: &'s [u8],
}

pub(crate) struct RecordLayer {
    sending: TrafficKey,
    receiving: TrafficKey,
    owes_key_update: bool,
    /// True if the other end is a server, which may send session tickets. They are skipped.
    skips_tickets: bool,
    /// The beginning of a handshake message that continues in the next record.
    message: Vec<u8>,
    /// The number of bytes that remain of a ticket.
    ticket_left: usize,
    idle_messages: u8,
    is_closed: bool,
}

/// The state of one direction.
struct TrafficKey {
    suite: Tls13Suite,
    secret: TrafficSecret,
    key: LessSafeKey,
    iv: Zeroizing<[u8; NONCE_LEN]>,
    /// The number of the next record. With `u64::MAX`, the key cannot be used.
    sequence: u64,
}

#[derive(Clone, Copy)]
struct Tls13Suite {
    number: u16,
    cipher: &'static aead::Algorithm,
    hash: hkdf::Algorithm,
}

/// An error, and the alert that tells the other end of it.
struct Violation(Option<AlertDescription>, Error);

struct OutputLength(usize);

impl TrafficSecret {
    /// Copies a secret, of which at most [`TRAFFIC_SECRET_BYTES`] count.
    pub(crate) fn new(bytes: &[u8]) -> TrafficSecret {
        let mut secret = Box::new(Zeroizing::new([0; TRAFFIC_SECRET_BYTES]));
        let length = bytes.len().min(TRAFFIC_SECRET_BYTES);
        secret[..length].copy_from_slice(&bytes[..length]);
        TrafficSecret(secret)
    }
}

impl RecordLayer {
    /// Returns a layer with the first secrets of a session. It can neither send nor receive until
    /// it [continues](Self::continue_after) where rustls has stopped.
    pub(crate) fn new(
        suite: u16,
        sending: TrafficSecret,
        receiving: TrafficSecret,
        skips_tickets: bool,
    ) -> Option<RecordLayer> {
        let suite = Tls13Suite::from_number(suite)?;
        Some(RecordLayer {
            sending: TrafficKey::new(suite, sending)?,
            receiving: TrafficKey::new(suite, receiving)?,
            owes_key_update: false,
            skips_tickets,
            message: Vec::new(),
            ticket_left: 0,
            idle_messages: 0,
            is_closed: false,
        })
    }

    pub(crate) fn from_state(state: &SessionState<'_>, skips_tickets: bool) -> Option<RecordLayer> {
        let sending = TrafficSecret::new(state.sending_secret);
        let receiving = TrafficSecret::new(state.receiving_secret);
        let mut layer = RecordLayer::new(state.suite, sending, receiving, skips_tickets)?;
        layer.sending.sequence = state.records_sent;
        layer.receiving.sequence = state.records_received;
        layer.owes_key_update = state.owes_key_update;
        Some(layer)
    }

    /// Repeats the key updates that have led rustls to its keys.
    pub(crate) fn continue_after(&mut self, extracted: &ExtractedSecrets) -> Option<()> {
        self.sending.find(&extracted.tx.1)?;
        self.receiving.find(&extracted.rx.1)?;
        self.sending.sequence = extracted.tx.0;
        self.receiving.sequence = extracted.rx.0;
        Some(())
    }

    /// Returns its state; `None` within a handshake message.
    pub(crate) fn state<'s>(&'s self, partial: &'s [u8]) -> Option<SessionState<'s>> {
        (!self.is_in_message()).then(|| SessionState {
            suite: self.sending.suite.number,
            sending_secret: &self.sending.secret.0,
            receiving_secret: &self.receiving.secret.0,
            records_sent: self.sending.sequence,
            records_received: self.receiving.sequence,
            owes_key_update: self.owes_key_update,
            partial,
        })
    }

    /// Whether the other end has sent close_notify.
    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed
    }

    /// Encrypts a fragment, or a close_notify, into `room`. Returns the number of bytes.
    pub(crate) fn seal(&mut self, fragment: Option<&[u8]>, room: &mut [u8]) -> Option<usize> {
        let mut used = 0;
        if self.owes_key_update || self.sending.sequence >= RECORDS_MAX - 1 {
            let not_requested = [&KEY_UPDATE_HEADER[..], &[0]].concat();
            used = self
                .sending
                .seal(ContentType::Handshake, &not_requested, room)?;
            self.sending.update()?;
            self.owes_key_update = false;
        }
        let close_notify = [WARNING, AlertDescription::CloseNotify.into()];
        let length = match fragment {
            Some(plain) => {
                self.sending
                    .seal(ContentType::ApplicationData, plain, &mut room[used..])
            }
            None => self
                .sending
                .seal(ContentType::Alert, &close_notify, &mut room[used..]),
        };
        Some(used + length?)
    }

    /// Processes the complete records in `bytes`, up to a close_notify. Returns their length.
    ///
    /// # Errors
    /// If the connection cannot continue. `output` may then have an alert to send.
    pub(crate) fn receive(
        &mut self,
        bytes: &mut [u8],
        output: &mut impl Output,
    ) -> Result<usize, Error> {
        let mut used = 0;
        while !self.is_closed {
            match self.open(&mut bytes[used..], output) {
                Ok(Some(length)) => used += length,
                Ok(None) => break,
                Err(Violation(alert, error)) => {
                    if let Some(alert) = alert {
                        let content = [FATAL, alert.into()];
                        output.records(HEADER_BYTES + content.len() + 1 + TAG_BYTES, &mut |room| {
                            self.sending
                                .seal(ContentType::Alert, &content, room)
                                .unwrap_or(0)
                        });
                    }
                    self.sending.sequence = u64::MAX;
                    self.receiving.sequence = u64::MAX;
                    return Err(error);
                }
            }
        }
        Ok(used)
    }

    /// Processes the first record, and returns its length; `None` if it is incomplete.
    fn open(
        &mut self,
        bytes: &mut [u8],
        output: &mut impl Output,
    ) -> Result<Option<usize>, Violation> {
        let Some((header, rest)) = bytes.split_first_chunk_mut::<HEADER_BYTES>() else {
            return Ok(None);
        };
        let length = usize::from(u16::from_be_bytes([header[3], header[4]]));
        if ContentType::from(header[0]) != ContentType::ApplicationData {
            return Err(unexpected(InvalidMessage::InvalidContentType));
        }
        if length > CIPHERTEXT_BYTES_MAX {
            return Err(overflow());
        }
        let Some(ciphertext) = rest.get_mut(..length) else {
            return Ok(None);
        };
        let opened = self.receiving.open(*header, ciphertext);
        let inner = opened.ok_or(Violation(
            Some(AlertDescription::BadRecordMac),
            Error::DecryptError,
        ))?;
        if inner.len() > FRAGMENT_BYTES_MAX + 1 {
            return Err(overflow());
        }
        // The type follows the content, and zeros may follow the type.
        let end = inner.iter().rposition(|byte| *byte != 0);
        let end = end.ok_or_else(|| unexpected(PeerMisbehaved::IllegalTlsInnerPlaintext))?;
        let content = &inner[..end];
        match ContentType::from(inner[end]) {
            ContentType::Handshake if !content.is_empty() => self.read_handshake(content)?,
            ContentType::Alert if !self.is_in_message() => self.read_alert(content)?,
            ContentType::ApplicationData if !self.is_in_message() && content.is_empty() => {
                self.count_idle_message(PeerMisbehaved::TooManyEmptyFragments)?;
            }
            ContentType::ApplicationData if !self.is_in_message() => {
                self.idle_messages = 0;
                output.plain(content);
            }
            _ => return Err(unexpected(InvalidMessage::InvalidContentType)),
        }
        Ok(Some(HEADER_BYTES + length))
    }

    fn read_handshake(&mut self, mut content: &[u8]) -> Result<(), Violation> {
        loop {
            let skipped = self.ticket_left.min(content.len());
            self.ticket_left -= skipped;
            let Some((&byte, rest)) = content[skipped..].split_first() else {
                return Ok(());
            };
            content = rest;
            self.message.push(byte);
            let is_ticket = HandshakeType::from(self.message[0]) == HandshakeType::NewSessionTicket;
            match self.message[..] {
                [_] | [_, _] | [_, _, _] => {}
                [_, high, middle, low] if is_ticket && self.skips_tickets => {
                    self.ticket_left = u32::from_be_bytes([0, high, middle, low]) as usize;
                    self.message.clear();
                }
                [_, _, _, _] if self.message == KEY_UPDATE_HEADER => {}
                // What follows it in the same record would have been encrypted with the old key.
                [_, _, _, _, request @ (0 | 1)] if content.is_empty() => {
                    self.message.clear();
                    self.count_idle_message(PeerMisbehaved::TooManyKeyUpdateRequests)?;
                    self.owes_key_update |= request == 1;
                    let updated = self.receiving.update();
                    updated.ok_or(Violation(None, Error::DecryptError))?;
                }
                _ => return Err(unexpected(InvalidMessage::UnexpectedMessage("handshake"))),
            }
        }
    }

    fn read_alert(&mut self, content: &[u8]) -> Result<(), Violation> {
        let &[level, description] = content else {
            return Err(unexpected(InvalidMessage::UnexpectedMessage("alert")));
        };
        match (level, AlertDescription::from(description)) {
            (WARNING | FATAL, AlertDescription::CloseNotify) => self.is_closed = true,
            (WARNING, AlertDescription::UserCanceled) => {
                self.count_idle_message(PeerMisbehaved::TooManyWarningAlertsReceived)?;
            }
            (_, alert) => return Err(Violation(None, Error::AlertReceived(alert))),
        }
        Ok(())
    }

    fn count_idle_message(&mut self, excess: PeerMisbehaved) -> Result<(), Violation> {
        if self.idle_messages == IDLE_MESSAGES_MAX {
            return Err(unexpected(excess));
        }
        self.idle_messages += 1;
        Ok(())
    }

    fn is_in_message(&self) -> bool {
        !self.message.is_empty() || self.ticket_left > 0
    }
}

impl TrafficKey {
    /// Returns the key of a secret, which cannot be used until its sequence number is set.
    fn new(suite: Tls13Suite, secret: TrafficSecret) -> Option<TrafficKey> {
        let mut room = Zeroizing::new([0; 32]);
        let key = &mut room[..suite.cipher.key_len()];
        suite.expand(&secret, b"key", key)?;
        let mut iv = Zeroizing::new([0; NONCE_LEN]);
        suite.expand(&secret, b"iv", &mut iv[..])?;
        Some(TrafficKey {
            suite,
            secret,
            key: LessSafeKey::new(UnboundKey::new(suite.cipher, key).ok()?),
            iv,
            sequence: u64::MAX,
        })
    }

    /// Goes on to the next secret (RFC 8446 section 7.2).
    fn update(&mut self) -> Option<()> {
        *self = self.next()?;
        self.sequence = 0;
        Some(())
    }

    fn next(&self) -> Option<TrafficKey> {
        let mut next = TrafficSecret::new(&[]);
        let length = self.suite.hash.len();
        self.suite
            .expand(&self.secret, b"traffic upd", &mut next.0[..length])?;
        TrafficKey::new(self.suite, next)
    }

    /// Goes on to the secret from which rustls has derived `wanted`.
    fn find(&mut self, wanted: &ConnectionTrafficSecrets) -> Option<()> {
        let (ConnectionTrafficSecrets::Aes128Gcm { iv, .. }
        | ConnectionTrafficSecrets::Aes256Gcm { iv, .. }
        | ConnectionTrafficSecrets::Chacha20Poly1305 { iv, .. }) = wanted
        else {
            return None;
        };
        for _ in 0..UPDATES_MAX {
            if self.iv[..] == *iv.as_ref() {
                return Some(());
            }
            *self = self.next()?;
        }
        None
    }

    fn next_nonce(&mut self) -> Option<Nonce> {
        let number = self.sequence.to_be_bytes();
        self.sequence = self.sequence.checked_add(1)?;
        let mut nonce = *self.iv;
        for (byte, part) in nonce[NONCE_LEN - number.len()..].iter_mut().zip(number) {
            *byte ^= part;
        }
        Some(Nonce::assume_unique_for_key(nonce))
    }

    /// Writes one record into `room`, and returns its length.
    fn seal(&mut self, kind: ContentType, content: &[u8], room: &mut [u8]) -> Option<usize> {
        let length = content.len() + 1 + TAG_BYTES;
        let [high, low] = u16::try_from(length).ok()?.to_be_bytes();
        let header = [ContentType::ApplicationData.into(), 3, 3, high, low];
        let (head, body) = room
            .get_mut(..HEADER_BYTES + length)?
            .split_at_mut(HEADER_BYTES);
        let (inner, tag) = body.split_at_mut(content.len() + 1);
        let nonce = self.next_nonce()?;
        head.copy_from_slice(&header);
        inner[..content.len()].copy_from_slice(content);
        inner[content.len()] = kind.into();
        let sealed = self
            .key
            .seal_in_place_separate_tag(nonce, Aad::from(header), inner);
        tag.copy_from_slice(sealed.ok()?.as_ref());
        Some(HEADER_BYTES + length)
    }

    /// Decrypts a record in place, and returns it without its tag.
    fn open<'r>(
        &mut self,
        header: [u8; HEADER_BYTES],
        ciphertext: &'r mut [u8],
    ) -> Option<&'r mut [u8]> {
        let nonce = self.next_nonce()?;
        self.key
            .open_in_place(nonce, Aad::from(header), ciphertext)
            .ok()
    }
}

impl Tls13Suite {
    fn from_number(number: u16) -> Option<Tls13Suite> {
        let (cipher, hash) = match number {
            0x1301 => (&aead::AES_128_GCM, hkdf::HKDF_SHA256),
            0x1302 => (&aead::AES_256_GCM, hkdf::HKDF_SHA384),
            0x1303 => (&aead::CHACHA20_POLY1305, hkdf::HKDF_SHA256),
            _ => return None,
        };
        Some(Tls13Suite {
            number,
            cipher,
            hash,
        })
    }

    /// Fills `output` by HKDF-Expand-Label with an empty context (RFC 8446 section 7.1).
    fn expand(self, secret: &TrafficSecret, label: &[u8], output: &mut [u8]) -> Option<()> {
        const PREFIX: &[u8] = b"tls13 ";
        let lengths = [0, output.len() as u8, (PREFIX.len() + label.len()) as u8];
        let info = [&lengths[..], PREFIX, label, &[0]];
        let key = Prk::new_less_safe(self.hash, &secret.0[..self.hash.len()]);
        key.expand(&info, OutputLength(output.len()))
            .ok()?
            .fill(output)
            .ok()
    }
}

impl KeyType for OutputLength {
    fn len(&self) -> usize {
        self.0
    }
}

fn unexpected(error: impl Into<Error>) -> Violation {
    Violation(Some(AlertDescription::UnexpectedMessage), error.into())
}

fn overflow() -> Violation {
    Violation(
        Some(AlertDescription::RecordOverflow),
        Error::PeerSentOversizedRecord,
    )
}
