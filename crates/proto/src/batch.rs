//! Incremental decoding of BatchCommands requests, in parts with bounded memory use.
//!
//! A client packs all its pending commands into one message. Rejecting that message would close the
//! stream for every caller that shares it. A message with many commands or keys is therefore
//! decoded in several parts instead of being rejected. Nearly all messages fit in one part.

use bytes::{Buf as _, Bytes};
use prost::{
    DecodeError, Message as _,
    encoding::{WireType, decode_varint, encode_key},
};
use tonic::Status;

use crate::{
    MemoryDemand, Wire,
    count::{self, BYTES_MIN, FIELDS_MAX, Fields},
    request_quota::medium_bytes,
    tikvpb::{BatchCommandsRequest, batch_commands_request::Request},
    wire,
};

/// Field numbers in `BatchCommandsRequest`.
const REQUESTS: u32 = 1;
const REQUEST_IDS: u32 = 2;

/// The fixed memory cost of a decoded command, expressed as an equivalent number of fields.
const FIELDS_PER_COMMAND: usize = 8;

/// Messages smaller than this are always decoded as a single part.
const SPLIT_BYTES_MIN: usize = 16 << 10;

/// An undecoded `BatchCommandsRequest`.
#[derive(Debug)]
pub struct Batch {
    /// The rest of the message, starting at the next command.
    commands: Bytes,
    /// The unread IDs of the current `request_ids` field, and the rest of the message after that
    /// field. `None` until the first ID is read.
    ids: Option<(Bytes, Bytes)>,
}

/// A decoded part of a [`Batch`].
#[derive(Debug, PartialEq)]
pub enum Part {
    /// Commands and their request IDs.
    Commands(BatchCommandsRequest),
    /// A single command that has too many fields to decode.
    Rejected {
        /// The command's request ID.
        id: u64,
        /// An empty command of the same type, which determines the type of the response.
        request: Box<Request>,
        /// The error message for the client.
        reason: String,
    },
}

impl Batch {
    /// Decodes the entire batch without a memory bound. Use it only with trusted clients.
    ///
    /// # Errors
    /// Returns INTERNAL if the message is malformed.
    pub fn decode(self) -> Result<BatchCommandsRequest, Status> {
        BatchCommandsRequest::parse(self.commands)
    }

    /// Returns the size of the undecoded commands in bytes.
    pub fn len(&self) -> usize {
        self.commands.len()
    }

    /// Returns true if [`Batch::take_part`] has consumed all commands.
    pub fn is_empty(&self) -> bool {
        self.commands.is_empty()
    }

    /// Returns an upper bound on the quota needed to decode the next part. Returns `None` if the
    /// part is small enough to decode without a permit.
    pub(crate) fn next_part_demand(&self) -> Option<MemoryDemand> {
        let is_single_part = self.commands.len() < SPLIT_BYTES_MIN;
        let mut weight = 0;
        let mut medium = 0;
        for (_, request) in Fields(&self.commands).filter(|field| field.0 == REQUESTS) {
            if is_single_part && request.len() < BYTES_MIN {
                continue;
            }
            let fields = command_fields(request);
            weight += FIELDS_PER_COMMAND + fields;
            if weight >= FIELDS_MAX {
                break;
            }
            medium += medium_bytes(request.len(), fields);
        }
        MemoryDemand::to_decode(weight.min(FIELDS_MAX), medium)
    }

    /// Decodes the next commands, using at most as much memory as the largest allowed unary
    /// request.
    ///
    /// # Errors
    /// Returns INTERNAL if the message is malformed.
    pub fn take_part(&mut self) -> Result<Part, Status> {
        if self.ids.is_none() && self.commands.len() < SPLIT_BYTES_MIN {
            let message = std::mem::take(&mut self.commands);
            return BatchCommandsRequest::parse(message).map(Part::Commands);
        }

        let (ids, more_ids) = self.ids.get_or_insert_with(|| (Bytes::new(), self.commands.clone()));
        let mut part = BatchCommandsRequest::default();
        let mut weight = 0;
        let mut rest = self.commands.clone();
        while let Some(request) = take_field(&mut rest, REQUESTS)? {
            let fields = command_fields(&request);
            weight += FIELDS_PER_COMMAND + fields;
            if weight > FIELDS_MAX && !part.requests.is_empty() {
                return Ok(Part::Commands(part));
            }

            // Drop commands without a request ID, since a response could not refer to them.
            let Some(id) = take_id(ids, more_ids)? else { break };
            self.commands.advance(self.commands.len() - rest.len());
            if fields > FIELDS_MAX {
                let request = Box::new(empty_command(&request)?);
                return Ok(Part::Rejected {
                    id,
                    request,
                    reason: count::too_many_fields_message(fields),
                });
            }

            part.request_ids.push(id);
            part.requests.push(Request::decode(request).map_err(malformed)?);
        }

        self.commands = Bytes::new();
        Ok(Part::Commands(part))
    }
}

impl Wire for Batch {
    fn frame(&self) -> Bytes {
        let mut frame = wire::prefixed(self.commands.len());
        frame.extend_from_slice(&self.commands);
        frame.into()
    }

    fn parse(message: Bytes) -> Result<Batch, Status> {
        Ok(Batch { commands: message, ids: None })
    }

    fn parse_request(message: Bytes) -> Result<Batch, Status> {
        Batch::parse(message)
    }
}

/// Counts the fields of the command in `request`. If the command field is encoded more than once,
/// the decoder merges the occurrences, so the fields of all occurrences are counted.
fn command_fields(request: &[u8]) -> usize {
    Fields(request).map(|(_, command)| count::fields(command)).sum()
}

/// Advances `message` past the next field with the given `number`, and returns that field's
/// content.
fn take_field(message: &mut Bytes, number: u32) -> Result<Option<Bytes>, Status> {
    let mut fields = Fields(message);
    let found = fields.find(|field| field.0 == number).map(|field| message.slice_ref(field.1));
    let remaining = fields.0.len();
    if found.is_none() && remaining > 0 {
        return Err(Status::internal("malformed field in BatchCommands request"));
    }
    message.advance(message.len() - remaining);
    Ok(found)
}

/// Takes the next request ID from `ids`. If `ids` is empty, first refills it from the next
/// `request_ids` field in `message`. Handles both packed and unpacked encodings.
fn take_id(ids: &mut Bytes, message: &mut Bytes) -> Result<Option<u64>, Status> {
    while ids.is_empty() {
        let Some(more) = take_field(message, REQUEST_IDS)? else { return Ok(None) };
        *ids = more;
    }
    decode_varint(ids).map(Some).map_err(malformed)
}

/// Returns an empty command of the same type as `request`.
fn empty_command(request: &[u8]) -> Result<Request, Status> {
    let mut empty = Vec::new();
    if let Some((kind, _)) = Fields(request).last() {
        encode_key(kind, WireType::LengthDelimited, &mut empty);
        empty.push(0);
    }
    Request::decode(Bytes::from(empty)).map_err(malformed)
}

fn malformed(error: DecodeError) -> Status {
    Status::internal(error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{kvrpcpb::BatchGetRequest, tikvpb::batch_commands_request::request::Cmd};

    fn get(keys: usize) -> Request {
        let get = BatchGetRequest { keys: vec!["k".into(); keys], ..BatchGetRequest::default() };
        Request { cmd: Some(Cmd::BatchGet(get)) }
    }

    fn batch(first_id: u64, requests: Vec<Request>) -> BatchCommandsRequest {
        let request_ids = (first_id..).take(requests.len()).collect();
        BatchCommandsRequest { requests, request_ids, ..BatchCommandsRequest::default() }
    }

    fn parts(message: Vec<u8>) -> Result<Vec<Part>, Status> {
        let mut batch = Batch::parse_request(message.into())?;
        std::iter::from_fn(|| (!batch.is_empty()).then(|| batch.take_part())).collect()
    }

    #[test]
    fn parts_are_bounded_and_preserve_ids() {
        for (keys, commands_per_part) in [(5120, 51), (0, FIELDS_MAX / FIELDS_PER_COMMAND)] {
            let gets = |first_id: usize, count| batch(first_id as u64, vec![get(keys); count]);
            let found = parts(gets(0, commands_per_part + 9).encode_to_vec()).unwrap();
            assert!(
                found
                    == [gets(0, commands_per_part), gets(commands_per_part, 9)].map(Part::Commands),
                "{keys}"
            );
        }
    }

    #[test]
    fn part_memory_is_estimated_before_decoding() {
        let mut batch = Batch::parse(batch(0, vec![get(5120); 60]).encode_to_vec().into()).unwrap();
        assert_eq!(batch.next_part_demand(), Some(MemoryDemand::Fields(FIELDS_MAX)));
        batch.take_part().unwrap();
        assert_eq!(
            batch.next_part_demand(),
            Some(MemoryDemand::Fields(9 * (FIELDS_PER_COMMAND + 5120)))
        );
    }

    #[test]
    fn only_medium_commands_count_against_quota() {
        let demand = |requests| {
            Batch::parse(batch(0, requests).encode_to_vec().into()).unwrap().next_part_demand()
        };
        assert_eq!(demand(vec![get(2); 128]), None);
        let bytes = get(500).encoded_len() + 500 * MemoryDemand::FIELD_BYTES;
        assert_eq!(demand(vec![get(500), get(2), get(500)]), Some(MemoryDemand::Medium(2 * bytes)));
    }

    #[test]
    fn oversized_command_is_rejected_individually() {
        let found = parts(batch(7, vec![get(1), get(FIELDS_MAX + 1), get(2)]).encode_to_vec());
        let reason = count::too_many_fields_message(FIELDS_MAX + 1);
        let expected = [
            Part::Commands(batch(7, vec![get(1)])),
            Part::Rejected { id: 8, request: Box::new(get(0)), reason },
            Part::Commands(batch(9, vec![get(2)])),
        ];
        assert_eq!(found.unwrap(), expected);
    }

    #[test]
    fn accepts_scattered_ids_and_rejects_truncation() {
        let commands =
            BatchCommandsRequest { requests: vec![get(SPLIT_BYTES_MIN); 3], ..Default::default() };
        // The first ID is unpacked, the second is packed, and the third is missing.
        let message = [&[16, 5][..], &commands.encode_to_vec(), &[18, 1, 6]].concat();
        let expected = Part::Commands(batch(5, vec![get(SPLIT_BYTES_MIN); 2]));
        assert!(parts(message.clone()).unwrap() == [expected]);
        for length in [message.len() / 2, message.len() - 1] {
            assert!(parts(message[..length].to_vec()).is_err());
        }
    }
}
