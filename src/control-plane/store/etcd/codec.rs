//! Encodes requests to etcd and decodes its responses, after it has checked their limits.

use std::marker::PhantomData;

use bytes::Buf as _;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost::{DecodeError, Message};
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

use super::messages::EtcdResponse;

/// Encodes requests of type `Q` and decodes responses of type `A`.
pub(super) struct EtcdCodec<Q, A>(PhantomData<(Q, A)>);

impl<Q, A> Default for EtcdCodec<Q, A> {
    fn default() -> EtcdCodec<Q, A> {
        EtcdCodec(PhantomData)
    }
}

impl<Q: Message + 'static, A: EtcdResponse> Codec for EtcdCodec<Q, A> {
    type Encode = Q;
    type Decode = A;
    type Encoder = EtcdCodec<Q, A>;
    type Decoder = EtcdCodec<Q, A>;

    fn encoder(&mut self) -> EtcdCodec<Q, A> {
        EtcdCodec::default()
    }

    fn decoder(&mut self) -> EtcdCodec<Q, A> {
        EtcdCodec::default()
    }
}

impl<Q: Message, A> Encoder for EtcdCodec<Q, A> {
    type Item = Q;
    type Error = Status;

    fn encode(&mut self, request: Q, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        let encoded = request.encode(buffer);
        encoded.map_err(|error| Status::internal(error.to_string()))
    }
}

impl<Q, A: EtcdResponse> Decoder for EtcdCodec<Q, A> {
    type Item = A;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<A>, Status> {
        let response = buffer.copy_to_bytes(buffer.remaining());
        let mut room = A::MESSAGES_MAX;
        if !has_at_most(&mut room, &response, A::KEYS).map_err(malformed)? {
            let many = format!("the response has more than {} entries", A::MESSAGES_MAX);
            return Err(Status::out_of_range(many));
        }
        A::decode(response).map(Some).map_err(malformed)
    }
}

fn malformed(error: DecodeError) -> Status {
    Status::internal(error.to_string())
}

/// Subtracts from `room` the number of messages at `path`, a list of field numbers. Returns false
/// if there are more.
fn has_at_most(room: &mut usize, mut message: &[u8], path: &[u32]) -> Result<bool, DecodeError> {
    let Some((field, rest)) = path.split_first() else {
        return Ok(true);
    };
    while !message.is_empty() {
        let (tag, kind) = decode_key(&mut message)?;
        if tag != *field || kind != WireType::LengthDelimited {
            skip_field(kind, tag, &mut message, DecodeContext::default())?;
            continue;
        }
        let length = usize::try_from(decode_varint(&mut message)?).unwrap_or(usize::MAX);
        // `decode` reports the error if the message ends before this.
        let (inner, after) = message.split_at(length.min(message.len()));
        let Some(left) = room.checked_sub(1) else {
            return Ok(false);
        };
        *room = left;
        if !has_at_most(room, inner, rest)? {
            return Ok(false);
        }
        message = after;
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::super::messages::{KeyValue, RangeResponse, ResponseOp, TxnResponse};
    use super::*;

    /// Returns a response in which each of `ranges` ranges has `keys` empty keys.
    fn response(ranges: usize, keys: usize) -> Vec<u8> {
        let range = RangeResponse {
            kvs: vec![KeyValue::default(); keys],
            ..RangeResponse::default()
        };
        let range = ResponseOp { get: Some(range) };
        let all = TxnResponse {
            responses: vec![range; ranges],
            ..TxnResponse::default()
        };
        all.encode_to_vec()
    }

    #[test]
    fn messages_at_a_path_are_counted_on_each_level() {
        let fits = |mut room: usize, bytes: &[u8]| {
            has_at_most(&mut room, bytes, TxnResponse::KEYS).unwrap()
        };
        // Each range takes two messages besides its keys.
        assert!(fits(6, &response(2, 1)) && !fits(5, &response(2, 1)));
        assert!(fits(1, b"\x1a\0") && !fits(1, b"\x1a\0\x1a\0"));
        assert!(fits(0, b"\x12\0\x08\x07"), "other fields");
        assert!(has_at_most(&mut 9, b"\x0b", TxnResponse::KEYS).is_err());
    }
}
