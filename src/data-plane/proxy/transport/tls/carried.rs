//! Sessions that go to another process, or come from one.

use std::os::fd::OwnedFd;

use weir_link::carrying::StayReason;
use weir_link::carrying::record::TlsRecord;
use weir_tls::{ClientHandshake, Session, SessionState, TRAFFIC_SECRET_BYTES};
use zeroize::Zeroizing;

use super::{CloseNotify, State, TlsSocket};

/// The secrets of the two sessions of a relay. They have room from the start, because growing would
/// leave a copy behind.
pub(crate) fn room_for_secrets() -> Zeroizing<Vec<u8>> {
    Zeroizing::new(Vec::with_capacity(4 * TRAFFIC_SECRET_BYTES))
}

impl TlsSocket {
    pub(in crate::transport) fn resumed(socket: OwnedFd, session: Session) -> Box<TlsSocket> {
        TlsSocket::new(socket, State::Open(Box::new(session)), None)
    }

    pub(in crate::transport) fn check_carriable(&self) -> Result<(), StayReason> {
        let session = self.session().ok_or(StayReason::NotOpen)?;
        let has_ended = self.end.is_some() || self.close_notify != CloseNotify::Due;
        if has_ended || !session.is_established() || session.is_closed() {
            Err(StayReason::NotOpen)
        } else if !session.is_tls13() {
            Err(StayReason::Tls12)
        } else if !session.has_secrets() {
            Err(StayReason::NoSecrets)
        } else {
            Ok(())
        }
    }

    /// Returns the record of a detached session, and appends its secrets. Returns `None` while
    /// records wait to be sent, or a handshake message is incomplete.
    pub(crate) fn describe(&self, secrets: &mut Vec<u8>) -> Option<TlsRecord> {
        let state = self.session()?.state()?;
        if !self.records.is_empty() {
            return None;
        }
        secrets.extend_from_slice(state.sending_secret);
        secrets.extend_from_slice(state.receiving_secret);
        let chain = self
            .session()?
            .handshake()
            .into_iter()
            .flat_map(ClientHandshake::chain);
        Some(TlsRecord {
            suite: state.suite.into(),
            records_sent: state.records_sent,
            records_received: state.records_received,
            owes_key_update: state.owes_key_update,
            partial: state.partial.to_vec(),
            server_name: self.server_name().map(str::to_owned),
            certificates: chain.map(<[u8]>::to_vec).collect(),
        })
    }
}

/// Returns the session of a record, and removes its secrets from `secrets`.
pub(crate) fn resume_session(
    record: &TlsRecord,
    secrets: &mut &[u8],
    is_client: bool,
) -> Option<Session> {
    let (sending_secret, rest) = secrets.split_first_chunk()?;
    let (receiving_secret, rest) = rest.split_first_chunk()?;
    *secrets = rest;
    let state = SessionState {
        suite: record.suite.try_into().ok()?,
        sending_secret,
        receiving_secret,
        records_sent: record.records_sent,
        records_received: record.records_received,
        owes_key_update: record.owes_key_update,
        partial: &record.partial,
    };
    let name = record.server_name.as_deref();
    let handshake =
        is_client.then(|| ClientHandshake::carried(name, state.suite, &record.certificates));
    Session::resume(&state, handshake)
}
