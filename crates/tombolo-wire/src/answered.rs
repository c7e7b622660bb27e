//! The request that a write executes, with its result. Ops and the chunks of a sync both carry it.

use crate::error::DecodeProblem;
use crate::read::{DecodeResult, FieldReader};
use tombolo_core::{Incarnation, RequestId, RequestRef, TOLD_BYTES};

/// The part of an op that identifies the request it executes, with the result.
pub(crate) struct ExecutedRequest;

impl ExecutedRequest {
    /// Length of the fixed-size fields: request id, floor, and length of the result.
    pub(crate) const MIN_BYTES: usize = 26;
    /// Reserved length that means "no result".
    const NO_PAYLOAD: u16 = u16::MAX;
    /// Reserved length that means "the result is lost".
    const LOST: u16 = u16::MAX - 1;
}

/// Appends the request that an op executes, with its result.
pub(crate) fn write_executed_request(out: &mut Vec<u8>, request: &RequestRef<'_>) {
    let length = match request.told {
        // The two largest lengths can serve as markers, because `TOLD_BYTES` is far below them.
        _ if request.lost => ExecutedRequest::LOST,
        None => ExecutedRequest::NO_PAYLOAD,
        Some(told) => told.len() as u16,
    };
    out.extend_from_slice(&request.id.origin.0.to_le_bytes());
    out.extend_from_slice(&request.id.number.to_le_bytes());
    out.extend_from_slice(&request.floor.to_le_bytes());
    out.extend_from_slice(&length.to_le_bytes());
    out.extend_from_slice(request.told.unwrap_or_default());
}

/// Reads the request that an op executes, with its result.
pub(crate) fn read_executed_request<'a>(
    reader: &mut FieldReader<'a>,
) -> DecodeResult<RequestRef<'a>> {
    let origin = Incarnation(reader.u64("asker")?);
    let id = RequestId { origin, number: reader.u64("number")? };
    let floor = reader.u64("floor")?;
    let length = reader.u16("told")?;
    // Two reserved lengths mean "no result" and "the result is lost".
    let (told, lost) = match length {
        ExecutedRequest::NO_PAYLOAD => (None, false),
        ExecutedRequest::LOST => (None, true),
        length if usize::from(length) > TOLD_BYTES => {
            let length = length.into();
            let limit = TOLD_BYTES;
            return Err(reader.error("told", DecodeProblem::Length { length, limit }));
        }
        length => (Some(reader.take("told", length.into())?), false),
    };
    Ok(RequestRef { id, floor, told, lost })
}
