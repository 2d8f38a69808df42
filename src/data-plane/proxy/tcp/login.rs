//! Follows the login of an MQTT or PostgreSQL client, for the adaptive limit.

use weir_balance::backends::attempt::LoginProgress;
use weir_balance::backends::availability::ClientMark;
use weir_balance::route::startup::LoginReply;
use weir_base::time::ticks::ticks;
use weir_runtime::driver::Driver;

use super::Relay;
use super::startup::free_startup;
use crate::context::WorkerContext;

/// Makes the adaptive limit apply to a relay, if it begins with a login.
#[inline]
pub(super) fn expect<D: Driver>(relay: &mut Relay, cx: &WorkerContext<D>) {
    if let Some(startup) = relay.origin.startup_mut() {
        let client = ClientMark::from(cx.conns.address(relay.client));
        let profile = LoginProgress::profile(client, startup.keys.is_none());
        relay.placement.set_profile(profile);
    }
}

/// Records that the first message is sent to the backend of the newest attempt.
#[inline]
pub(super) fn begin<D: Driver>(relay: &mut Relay, cx: &WorkerContext<D>) {
    if let Some(startup) = relay.origin.startup_mut() {
        let now = cx.conns.clock.now.unix_micros();
        let profile = relay.placement.attempts().profile();
        startup.login = profile.map(|profile| LoginProgress::begin(profile, now));
        relay.placement.note_sent(cx.conns.clock.now);
    }
}

/// Looks at bytes that are relayed during the login.
#[cold]
pub(super) fn observe<D: Driver>(
    relay: &mut Relay,
    cx: &mut WorkerContext<D>,
    from_client: bool,
    bytes: &[u8],
) {
    if from_client
        && relay
            .placement
            .group()
            .is_some_and(|group| group.needs_claims())
    {
        relay.find_claim(cx);
    }
    let listener = relay.placement.table().listener(relay.listener);
    let protocol = listener.map(|listener| listener.config.protocol);
    let (Some(login), Some(target)) = (relay.origin.login_mut(), relay.placement.login_target())
    else {
        return;
    };
    let now = cx.conns.clock.now.unix_micros();
    if from_client {
        return login.client_sent(target, now);
    }
    let reply = protocol.map_or(LoginReply::Final, |known| LoginReply::read(known, bytes));
    if login.backend_sent(reply, target, now) {
        return free_startup(relay);
    }
    let target = relay.placement.login_target();
    if let Some(time) = target.and_then(|target| login.reply_time(&target))
        && let Some(upstream) = relay.placement.upstream()
        && !relay.is_ending()
    {
        cx.conns.set_deadline(upstream, ticks(time));
    }
}

/// Handles the deadline of the connection to the backend.
pub(super) fn due(relay: &mut Relay) {
    if let Some((login, target)) = relay.origin.login_mut().zip(relay.placement.login_target()) {
        login.reply_due(target);
    }
}

/// Records that the client has closed or reset its connection.
#[inline]
pub(super) fn client_left<D: Driver>(relay: &mut Relay, cx: &WorkerContext<D>) {
    if let (Some(login), Some(target)) = (relay.origin.login_mut(), relay.placement.login_target())
    {
        login.client_left(target, cx.conns.clock.now.unix_micros());
    }
}
