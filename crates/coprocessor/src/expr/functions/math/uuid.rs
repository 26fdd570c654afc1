//! UUID, UUID_VERSION and UUID_TIMESTAMP. RFC 9562 defines the layouts.

use mysql_types::{Decimal, Rounding};
use proto::tipb::ScalarFuncSig as Sig;
use uuid::{Builder, Uuid};

use crate::Result;
use crate::context::{Context, sql_error};
use crate::expr::kernel::{Kernel, kernel};

const WRONG_VALUE_FOR_TYPE: i32 = 1411;

/// The Unix epoch in ticks of 100 ns since 1582-10-15, the unit of versions 1 and 6.
const UNIX_EPOCH_TICKS: u64 = 141_427 * 86_400 * 10_000_000;

pub(super) fn lookup(sig: Sig) -> Option<Kernel> {
    Some(match sig {
        Sig::Uuid => kernel!(generate),
        Sig::UuidVersion => kernel!(version),
        Sig::UuidTimestamp => kernel!(timestamp),
        _ => return None,
    })
}

/// Returns a new UUID of version 1. Its clock sequence and node are random, so two UUIDs of the
/// same tick collide with a probability of 2^-61, and stores need no coordination.
fn generate(cx: &mut Context<'_>) -> String {
    let ticks = UNIX_EPOCH_TICKS.wrapping_add((cx.wall_clock().as_nanos() / 100) as u64);
    let [high, low, mut node @ ..] = cx.rng().u64(..).to_be_bytes();
    // The multicast bit marks a node that is not a MAC address.
    node[0] |= 1;
    let sequence = u16::from_be_bytes([high, low]);
    Builder::from_gregorian_timestamp(ticks, sequence, &node).into_uuid().to_string()
}

fn version(text: &[u8]) -> Result<i64> {
    Ok(parse(text, "uuid_version")?.get_version_num() as i64)
}

/// Returns the seconds since the Unix epoch, or NULL for a version that holds no time.
fn timestamp(text: &[u8]) -> Result<Option<Decimal>> {
    let uuid = parse(text, "uuid_timestamp")?;
    let (first, second, third, _) = uuid.as_fields();
    let [first, second, third] = [first, second.into(), (third & 0xfff).into()].map(i64::from);
    let since_epoch = |ticks: i64| (ticks - UNIX_EPOCH_TICKS as i64) / 10;
    let micros = match uuid.get_version_num() {
        1 => since_epoch(third << 48 | second << 32 | first),
        6 => since_epoch(first << 28 | second << 12 | third),
        7 => (first << 16 | second) * 1000,
        _ => return Ok(None),
    };
    Ok(Some(Decimal::from(micros).shift(-6).value().round(6, Rounding::HalfUp).value()))
}

/// Beyond the usual forms, TiDB accepts a URN prefix in any case, and any two bytes as braces.
fn parse(text: &[u8], function: &str) -> Result<Uuid> {
    let bare = match text.len() {
        38 => &text[1..37],
        45 if text[..9].eq_ignore_ascii_case(b"urn:uuid:") => &text[9..],
        _ => text,
    };
    Uuid::try_parse_ascii(bare).map_err(|_| {
        const QUOTED_CHARS_MAX: usize = 128;
        let start = String::from_utf8_lossy(&text[..text.len().min(4 * QUOTED_CHARS_MAX)]);
        let message =
            format!("Incorrect string value: '{start:.QUOTED_CHARS_MAX$}' for function {function}");
        sql_error(WRONG_VALUE_FOR_TYPE, message)
    })
}
