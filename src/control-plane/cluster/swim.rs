//! The SWIM protocol, as implemented by the crate `foca`: the encoding of its messages, its timers
//! and its output.
//!
//! A wrong death makes work for every node, so that an overloaded cluster would produce more and
//! more of them. Therefore a node gets more time while its reports arrive, and neither a node that
//! is suspected nor one that has just resumed from a suspension declares another dead.

use std::collections::{BTreeMap, VecDeque};
use std::num::{NonZeroU8, NonZeroUsize};
use std::time::Duration;

use bytes::{Buf, BufMut};
use foca::{
    Codec, Config, Foca, Header, Incarnation, Member as Known, Message, NoCustomBroadcast,
    Notification, PeriodicParams, Runtime, State, Timer,
};
use rand_xoshiro::Xoshiro256PlusPlus;

use super::member::NodeIdentity;
use super::suspension::SuspensionDetector;
use super::wire::{MalformedValue, WireReader, put_member};
use super::{DATAGRAM_BYTES_MAX, DatagramRejection, Moment, NAME_BYTES_MAX, NODES_MAX, crypto};

/// Interval between two probes of a member.
const PROBE_PERIOD: Duration = Duration::from_secs(1);

/// Longest wait for a response before other nodes are asked to probe.
const PROBE_RTT: Duration = Duration::from_millis(400);

/// Time that a suspected node has to prove that it is alive before it counts as dead.
pub(super) const SUSPECT_FOR: Duration = Duration::from_secs(3);

/// The same for a node whose reports still arrive. It is either slow, or receives nothing.
pub(super) const SUSPECT_FOR_MAX: Duration = Duration::from_secs(12);

/// Time for which dead nodes are remembered.
pub(super) const REMEMBER_FOR: Duration = Duration::from_secs(3600);

/// Maximum number of nodes that are remembered, including those that are gone.
pub(super) const REMEMBERED_MAX: usize = 2 * NODES_MAX;

/// Once the maximum is reached, a node that has been dead for this long makes room for another. If
/// it were less, invented nodes could come and go faster than `foca` finishes gossiping about them.
const ROOM_AFTER: Duration = Duration::from_secs(60);

/// Maximum size in bytes of a datagram without its SWIM message: encryption, sender, number and
/// kind.
const AROUND_BYTES: usize = crypto::SEAL_BYTES + NAME_BYTES_MAX + 1 + 8 + 19 + 8 + 1;

pub(super) struct Swim {
    foca: Foca<NodeIdentity, SwimCodec, Xoshiro256PlusPlus, NoCustomBroadcast>,
    wishes: SwimOutput,
    suspensions: SuspensionDetector,
    /// The time until which this node declares no other dead.
    lenient_until: Moment,
    /// The suspected nodes whose first verdict on this node was ignored.
    doubted: Vec<(NodeIdentity, Incarnation)>,
}

/// The timers and messages that `foca` has requested.
#[derive(Default)]
struct SwimOutput {
    now: Moment,
    timers: BTreeMap<(Moment, u64), Timer<NodeIdentity>>,
    timer_count: u64,
    messages: VecDeque<(NodeIdentity, Vec<u8>)>,
    /// The node's new identity, if it has changed.
    rejoined: Option<NodeIdentity>,
}

impl Runtime<NodeIdentity> for &mut SwimOutput {
    fn notify(&mut self, notification: Notification<'_, NodeIdentity>) {
        if let Notification::Rejoin(member) = notification {
            self.rejoined = Some(member.clone());
        }
    }

    fn send_to(&mut self, to: NodeIdentity, data: &[u8]) {
        self.messages.push_back((to, data.to_vec()));
    }

    fn submit_after(&mut self, event: Timer<NodeIdentity>, after: Duration) {
        if let Timer::RemoveDown(member) = &event {
            // `foca` knows only the latest generation of a node, so one such timer is enough.
            self.timers.retain(|_, timer| match timer {
                Timer::RemoveDown(earlier) => earlier.name != member.name,
                _ => true,
            });
        }
        self.timer_count += 1;
        let at = self.now + after;
        self.timers.insert((at, self.timer_count), event);
    }
}

impl Swim {
    pub(super) fn new(me: NodeIdentity, chance: Xoshiro256PlusPlus) -> Swim {
        Swim {
            foca: Foca::new(me, config(), chance, SwimCodec),
            wishes: SwimOutput::default(),
            suspensions: SuspensionDetector::default(),
            lenient_until: Moment::ZERO,
            doubted: Vec::new(),
        }
    }

    /// Processes a message. It may name any number of nodes, which `foca` would all remember, so
    /// those for which there is no room are ignored, and so are generations after `latest`.
    pub(super) fn handle(
        &mut self,
        message: &[u8],
        latest: u64,
        now: Moment,
    ) -> Result<(), DatagramRejection> {
        self.wishes.now = now;
        self.make_room();
        let header = SwimCodec.decode_header(message)?;
        if header.message == Message::TurnUndead && self.doubts_verdict(&header) {
            self.announce(header.src, now);
            return Ok(());
        }
        let message = self.without_excess(message, latest)?;
        match self.foca.handle_data(&message, &mut self.wishes) {
            Err(
                foca::Error::Decode(_) | foca::Error::DataTooBig | foca::Error::MalformedPacket,
            ) => Err(DatagramRejection::Malformed),
            // Errors are normal in a healthy cluster, for example because of late acknowledgements.
            Err(_) | Ok(()) => Ok(()),
        }
    }

    /// Reports whether a message that declares this node dead is the first of a suspected node. Its
    /// sender may receive nothing. If it does receive, it repeats the verdict in response to any
    /// message, and only a new generation can end that.
    fn doubts_verdict(&mut self, header: &Header<NodeIdentity>) -> bool {
        let sender = (header.src.clone(), header.src_incarnation);
        if !self.is_suspected(&header.src, header.src_incarnation) || self.doubted.contains(&sender)
        {
            return false;
        }
        let mut doubted = std::mem::take(&mut self.doubted);
        doubted.retain(|(member, incarnation)| self.is_suspected(member, *incarnation));
        doubted.push(sender);
        self.doubted = doubted;
        true
    }

    /// Forgets the node that has been dead longest, if the maximum is reached.
    fn make_room(&mut self) {
        let mut timers = self.wishes.timers.iter();
        let removal = timers.find(|(_, timer)| matches!(timer, Timer::RemoveDown(_)));
        let due = removal
            .map(|(due, _)| *due)
            .filter(|(at, _)| *at + ROOM_AFTER <= self.wishes.now + REMEMBER_FOR);
        if let Some(due) = due
            && self.known().count() >= REMEMBERED_MAX
            && let Some(timer) = self.wishes.timers.remove(&due)
        {
            let _ = self.foca.handle_timer(timer, &mut self.wishes);
        }
    }

    /// Returns a message without the nodes that are ignored. Earlier generations of this node are
    /// ignored as well: `foca` would list them as another node.
    fn without_excess(&self, message: &[u8], latest: u64) -> Result<Vec<u8>, DatagramRejection> {
        let mut room = REMEMBERED_MAX.saturating_sub(self.known().count());
        let mut rest = message;
        let Header {
            src: sender,
            src_incarnation,
            ..
        } = SwimCodec.decode_header(&mut rest)?;
        let is_suspected = self.is_suspected(&sender, src_incarnation);
        if !self.admit(&sender, latest, &mut room) {
            return Err(DatagramRejection::Crowded);
        }
        if rest.is_empty() {
            return Ok(message.to_vec());
        }
        let header = &message[..message.len() - rest.len()];
        let mut accepted = Vec::with_capacity(rest.len());
        let mut count = 0_u16;
        for _ in 0..rest.try_get_u16().map_err(|_| MalformedValue)? {
            let from = rest;
            let member = SwimCodec.decode_member(&mut rest)?;
            let is_verdict = member.state() == State::Down && *member.id() != sender;
            if !(is_suspected && is_verdict) && self.admit(member.id(), latest, &mut room) {
                accepted.extend_from_slice(&from[..from.len() - rest.len()]);
                count += 1;
            }
        }
        Ok([header, &count.to_be_bytes(), &accepted, rest].concat())
    }

    /// Reports whether a node in a message is accepted. A new node uses up one place of `room`.
    fn admit(&self, member: &NodeIdentity, latest: u64, room: &mut usize) -> bool {
        let me = self.foca.identity();
        if member.name == me.name {
            return member == me;
        }
        let is_new = self.known().all(|(known, _)| known.name != member.name);
        let is_accepted = member.generation <= latest && (!is_new || *room > 0);
        *room -= usize::from(is_accepted && is_new);
        is_accepted
    }

    /// Reports whether a node is suspected in this incarnation. It refutes that by a later one.
    fn is_suspected(&self, member: &NodeIdentity, incarnation: Incarnation) -> bool {
        self.foca.iter_members().any(|known| {
            known.state() == State::Suspect
                && known.incarnation() == incarnation
                && known.id() == member
        })
    }

    /// Runs the timers that are due. `alive_until` returns the time before which a suspected node
    /// must not be declared dead.
    pub(super) fn handle_deadline(
        &mut self,
        alive_until: impl Fn(&NodeIdentity) -> Moment,
        now: Moment,
    ) {
        self.wishes.now = now;
        if self.suspensions.resumes(now).is_some() {
            self.lenient_until = now + SUSPECT_FOR;
        }
        while let Some(entry) = self.wishes.timers.first_entry() {
            if entry.key().0 > now {
                break;
            }
            let timer = entry.remove();
            if let Timer::ChangeSuspectToDown {
                member_id,
                incarnation,
                ..
            } = &timer
            {
                // `foca` would tell a node that it is dead even if it has refuted the suspicion.
                if now < self.lenient_until || !self.is_suspected(member_id, *incarnation) {
                    continue;
                }
                let left = alive_until(member_id).saturating_sub(now);
                if !left.is_zero() {
                    (&mut self.wishes).submit_after(timer, left);
                    continue;
                }
            }
            // An error means that this process was suspended during a probe; `foca` starts a new
            // probe.
            let _ = self.foca.handle_timer(timer, &mut self.wishes);
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Moment> {
        self.wishes.timers.keys().next().map(|(at, _)| *at)
    }

    /// Announces this node to another node.
    pub(super) fn announce(&mut self, to: NodeIdentity, now: Moment) {
        self.wishes.now = now;
        let _ = self.foca.announce(to, &mut self.wishes);
    }

    /// Continues with another identity.
    pub(super) fn become_member(&mut self, me: NodeIdentity, now: Moment) {
        self.wishes.now = now;
        let _ = self.foca.change_identity(me, &mut self.wishes);
    }

    /// Announces that this node leaves.
    pub(super) fn leave(&mut self, now: Moment) {
        self.wishes.now = now;
        let _ = self.foca.leave_cluster(&mut self.wishes);
    }

    pub(super) fn poll_message(&mut self) -> Option<(NodeIdentity, Vec<u8>)> {
        self.wishes.messages.pop_front()
    }

    /// Returns the node's new identity, if it has changed.
    pub(super) fn take_rejoined(&mut self) -> Option<NodeIdentity> {
        self.wishes.rejoined.take()
    }

    /// Returns all known nodes, including dead ones.
    pub(super) fn known(&self) -> impl Iterator<Item = (&NodeIdentity, State)> {
        let known = self.foca.iter_membership_state();
        known.map(|known| (known.id(), known.state()))
    }
}

fn config() -> Config {
    Config {
        probe_period: PROBE_PERIOD,
        probe_rtt: PROBE_RTT,
        num_indirect_probes: non_zero(3),
        max_transmissions: NonZeroU8::new(10).unwrap_or(NonZeroU8::MIN),
        suspect_to_down_after: SUSPECT_FOR,
        remove_down_after: Some(REMEMBER_FOR),
        max_packet_size: non_zero(DATAGRAM_BYTES_MAX - AROUND_BYTES),
        notify_down_members: true,
        periodic_announce: members_every(Duration::from_secs(30), 1),
        periodic_announce_to_down_members: members_every(Duration::from_secs(5), 2),
        periodic_gossip: members_every(Duration::from_millis(200), 3),
    }
}

fn non_zero(count: usize) -> NonZeroUsize {
    NonZeroUsize::new(count).unwrap_or(NonZeroUsize::MIN)
}

fn members_every(frequency: Duration, members: usize) -> Option<PeriodicParams> {
    Some(PeriodicParams {
        frequency,
        num_members: non_zero(members),
    })
}

struct SwimCodec;

impl Codec<NodeIdentity> for SwimCodec {
    type Error = MalformedValue;

    fn encode_header(
        &mut self,
        header: &Header<NodeIdentity>,
        buf: impl BufMut,
    ) -> Result<(), MalformedValue> {
        let mut bytes = Vec::with_capacity(128);
        put_member(&header.src, &mut bytes);
        bytes.extend_from_slice(&header.src_incarnation.to_be_bytes());
        put_member(&header.dst, &mut bytes);
        let (kind, whom, number) = match &header.message {
            Message::Ping(number) => (0, None, *number),
            Message::Ack(number) => (1, None, *number),
            Message::PingReq {
                target,
                probe_number,
            } => (2, Some(target), *probe_number),
            Message::IndirectPing {
                origin,
                probe_number,
            } => (3, Some(origin), *probe_number),
            Message::IndirectAck {
                target,
                probe_number,
            } => (4, Some(target), *probe_number),
            Message::ForwardedAck {
                origin,
                probe_number,
            } => (5, Some(origin), *probe_number),
            Message::Announce => (6, None, 0),
            Message::Feed => (7, None, 0),
            Message::Gossip => (8, None, 0),
            Message::Broadcast => (9, None, 0),
            Message::TurnUndead => (10, None, 0),
        };
        bytes.extend_from_slice(&[kind, number]);
        if let Some(whom) = whom {
            put_member(whom, &mut bytes);
        }
        put(&bytes, buf)
    }

    fn decode_header(&mut self, buf: impl Buf) -> Result<Header<NodeIdentity>, MalformedValue> {
        read(buf, |from| {
            let src = from.member()?;
            let src_incarnation = from.u16()?;
            let dst = from.member()?;
            let kind = from.u8()?;
            let probe_number = from.u8()?;
            let message = match kind {
                0 => Message::Ping(probe_number),
                1 => Message::Ack(probe_number),
                2 => Message::PingReq {
                    target: from.member()?,
                    probe_number,
                },
                3 => Message::IndirectPing {
                    origin: from.member()?,
                    probe_number,
                },
                4 => Message::IndirectAck {
                    target: from.member()?,
                    probe_number,
                },
                5 => Message::ForwardedAck {
                    origin: from.member()?,
                    probe_number,
                },
                6 => Message::Announce,
                7 => Message::Feed,
                8 => Message::Gossip,
                9 => Message::Broadcast,
                10 => Message::TurnUndead,
                _ => return Err(MalformedValue),
            };
            Ok(Header {
                src,
                src_incarnation,
                dst,
                message,
            })
        })
    }

    fn encode_member(
        &mut self,
        known: &Known<NodeIdentity>,
        buf: impl BufMut,
    ) -> Result<(), MalformedValue> {
        let mut bytes = Vec::with_capacity(64);
        put_member(known.id(), &mut bytes);
        bytes.extend_from_slice(&known.incarnation().to_be_bytes());
        bytes.push(match known.state() {
            State::Alive => 0,
            State::Suspect => 1,
            State::Down => 2,
        });
        put(&bytes, buf)
    }

    fn decode_member(&mut self, buf: impl Buf) -> Result<Known<NodeIdentity>, MalformedValue> {
        read(buf, |from| {
            let member = from.member()?;
            let incarnation = from.u16()?;
            let state = match from.u8()? {
                0 => State::Alive,
                1 => State::Suspect,
                2 => State::Down,
                _ => return Err(MalformedValue),
            };
            Ok(Known::new(member, incarnation, state))
        })
    }
}

fn put(bytes: &[u8], mut buf: impl BufMut) -> Result<(), MalformedValue> {
    if buf.remaining_mut() < bytes.len() {
        return Err(MalformedValue);
    }
    buf.put_slice(bytes);
    Ok(())
}

fn read<T>(
    mut buf: impl Buf,
    item: impl FnOnce(&mut WireReader<'_>) -> Result<T, MalformedValue>,
) -> Result<T, MalformedValue> {
    let mut from = WireReader(buf.chunk());
    let read = item(&mut from)?;
    let used = buf.remaining() - from.0.len();
    buf.advance(used);
    Ok(read)
}

#[cfg(test)]
mod tests {
    use rand_xoshiro::rand_core::SeedableRng as _;

    use super::*;

    fn member(name: &str, generation: u64) -> NodeIdentity {
        NodeIdentity {
            name: name.into(),
            generation,
            address: ([10, 0, 0, 1], 1000).into(),
        }
    }

    /// Returns a message from `sender` to `me` that reports these nodes in this state.
    fn gossip(sender: &str, nodes: &[NodeIdentity], state: State) -> Vec<u8> {
        let header = Header {
            src: member(sender, 1),
            src_incarnation: 0,
            dst: member("me", 1),
            message: Message::Gossip,
        };
        let mut message = Vec::new();
        SwimCodec.encode_header(&header, &mut message).unwrap();
        message.extend_from_slice(&(nodes.len() as u16).to_be_bytes());
        for node in nodes {
            let known = Known::new(node.clone(), 0, state);
            SwimCodec.encode_member(&known, &mut message).unwrap();
        }
        message
    }

    #[test]
    fn invented_nodes_reach_a_limit_and_make_room_a_minute_after_their_death() {
        let chance = Xoshiro256PlusPlus::seed_from_u64(1);
        let mut swim = Swim::new(member("me", 1), chance);
        let mut hear = |message: &[u8], seconds| {
            let heard = swim.handle(message, 100, Duration::from_secs(seconds));
            let known = swim.known().map(|(node, state)| (node.clone(), state));
            let known: Vec<_> = known.collect();
            assert!(known.len() <= REMEMBERED_MAX && swim.wishes.timers.len() < 2 * REMEMBERED_MAX);
            (heard, known)
        };
        let mut known = Vec::new();
        for message in 0..100 {
            let invented = (0..40).map(|node| member(&format!("{message}-{node}"), 1));
            let invented: Vec<_> = invented.collect();
            let heard = hear(&gossip("n1", &invented, State::Alive), 0);
            assert_eq!(heard.0, Ok(()), "the sender is known");
            known = heard.1;
        }
        assert_eq!(known.len(), REMEMBERED_MAX);
        // They die, each in many generations.
        for generation in 2..=100 {
            for (node, _) in known.iter().filter(|(node, _)| *node.name != *"n1") {
                let dead = member(&node.name, generation);
                let (heard, _) = hear(&gossip("n1", &[dead], State::Down), 0);
                assert_eq!(heard, Ok(()));
            }
        }
        let joins = gossip("n2", &[], State::Alive);
        assert_eq!(hear(&joins, 59).0, Err(DatagramRejection::Crowded));
        let (heard, known) = hear(&joins, 60);
        assert_eq!(heard, Ok(()));
        assert!(known.contains(&(member("n2", 1), State::Alive)));
        assert!(known.contains(&(member("n1", 1), State::Alive)));
        // A generation after the latest possible one is ignored.
        let (_, known) = hear(&gossip("n1", &[member("n2", 101)], State::Down), 60);
        assert!(known.contains(&(member("n2", 1), State::Alive)));
        // The node still receives gossip about itself, and starts a new generation if it was
        // declared dead. Its earlier generation does not count as a separate node.
        let (_, known) = hear(&gossip("n1", &[member("me", 0)], State::Down), 60);
        assert!(known.iter().all(|(node, _)| *node.name != *"me"));
        let (heard, _) = hear(&gossip("n1", &[member("me", 1)], State::Down), 60);
        assert_eq!(heard, Ok(()));
        assert_eq!(swim.take_rejoined(), Some(member("me", 2)));
    }
}
