//! INCREX: an increment within bounds, together with a change of the expiry.

use std::time::SystemTime;

use tombolo_data::{LongDouble, Text, Transaction};

use crate::{
    commands::{arguments::NOT_FINITE_ERROR, deadline::ExpiryUnit},
    protocol::{Args, Failure, Protocol, Reply, parse_i64},
    spec::CommandResult,
};

/// Options of INCREX. Each may be given once.
#[derive(Default)]
struct IncrexOptions<'a> {
    by: Option<&'a [u8]>,
    is_float: bool,
    lowest: Option<&'a [u8]>,
    highest: Option<&'a [u8]>,
    /// True if a sum beyond a bound becomes that bound. Otherwise nothing is written then.
    saturates: bool,
    /// The new expiry, with `None` inside for PERSIST.
    expiry: Option<Option<(ExpiryUnit, &'a [u8])>>,
    /// True if an expiry that the key has stays.
    keeps_expiry: bool,
}

impl<'a> IncrexOptions<'a> {
    fn parse(args: Args<'a>) -> Result<IncrexOptions<'a>, Failure> {
        let mut options = IncrexOptions::default();
        let mut remaining = args.from(2);
        while let Some(arg) = remaining.next() {
            let mut value = || remaining.next().ok_or(Failure::Syntax);
            let is_repeated = match arg.to_ascii_lowercase().as_slice() {
                name @ (b"byint" | b"byfloat") => {
                    options.is_float = name == b"byfloat";
                    options.by.replace(value()?).is_some()
                }
                b"lbound" => options.lowest.replace(value()?).is_some(),
                b"ubound" => options.highest.replace(value()?).is_some(),
                b"saturate" => std::mem::replace(&mut options.saturates, true),
                b"enx" => std::mem::replace(&mut options.keeps_expiry, true),
                b"persist" => options.expiry.replace(None).is_some(),
                other => {
                    let kind = ExpiryUnit::from_arg(other).ok_or(Failure::Syntax)?;
                    options.expiry.replace(Some((kind, value()?))).is_some()
                }
            };
            if is_repeated {
                return Err(Failure::Syntax);
            }
        }
        match options.expiry.filter(|_| options.keeps_expiry) {
            Some(None) => Err(Failure::Syntax),
            None if options.keeps_expiry => {
                Err(Failure::other("ERR ENX flag requires an expiration"))
            }
            _ => Ok(options),
        }
    }

    /// Parses the increment and the two bounds. `refusal` says what a bad one is not.
    fn numbers<N: PartialOrd + Copy>(
        &self,
        parse: impl Fn(&[u8]) -> Option<N>,
        defaults: [N; 3],
        refusal: &str,
    ) -> Result<[N; 3], Failure> {
        let mut numbers = defaults;
        let given = [("Increment", self.by), ("LBOUND", self.lowest), ("UBOUND", self.highest)];
        for (number, (name, text)) in numbers.iter_mut().zip(given) {
            let parsed = text.map_or(Some(*number), &parse);
            *number =
                parsed.ok_or_else(|| Failure::Other(format!("ERR {name} is not {refusal}")))?;
        }
        if numbers[1] > numbers[2] {
            return Err(Failure::other("ERR LBOUND can't be greater than UBOUND"));
        }
        Ok(numbers)
    }

    /// Returns the number that the key gets for `sum`. `None` if it stays as it is.
    fn limit<N: PartialOrd>(&self, sum: N, [_, lowest, highest]: [N; 3]) -> Option<N> {
        match sum {
            sum if sum < lowest => self.saturates.then_some(lowest),
            sum if sum > highest => self.saturates.then_some(highest),
            sum => Some(sum),
        }
    }
}

pub(super) fn increx(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let options = IncrexOptions::parse(args)?;
    let key = args.at(1);
    let now = txn.now();
    let expiry = options.expiry.flatten().map(|(kind, time)| kind.parse_positive(time, now, args));
    let expiry: Option<SystemTime> = expiry.transpose()?;
    reply.array(2);
    let add = if options.is_float { add_float } else { add_integer };
    if !add(txn, key, &options, reply)? {
        return Ok(());
    }
    let before = txn.value(key, |value| value.expires());
    let is_kept = options.expiry.is_none() || options.keeps_expiry && before.is_some();
    if !is_kept && before.or(expiry).is_some() {
        txn.set_expiry(key, expiry)?;
        txn.announce(b'g', if expiry.is_some() { "expire" } else { "persist" }, key);
    }
    Ok(())
}

/// Writes the new number and the increment that was applied. Returns true if the key is written.
fn add_integer(
    txn: &mut Transaction<'_>,
    key: &[u8],
    options: &IncrexOptions<'_>,
    reply: &mut Reply,
) -> Result<bool, Failure> {
    let numbers =
        options.numbers(parse_i64, [1, i64::MIN, i64::MAX], "an integer or out of range")?;
    let numbers = numbers.map(i128::from);
    let before = txn.string(key, |text| text.map(Text::bytes).map_or(Some(0), parse_i64))?;
    let before = before.ok_or(Failure::NotInteger)?;
    let after = options.limit(i128::from(before) + numbers[0], numbers);
    let by = i64::try_from(after.map_or(0, |after| after - i128::from(before)));
    let by = by.map_err(|_| Failure::other("ERR applied increment would overflow"))?;
    if after.is_some() {
        txn.add(key, by)?;
        txn.announce(b'$', "incrby", key);
    }
    reply.integer(before + by);
    reply.integer(by);
    Ok(after.is_some())
}

/// Does the same as [`add_integer`] with floats.
fn add_float(
    txn: &mut Transaction<'_>,
    key: &[u8],
    options: &IncrexOptions<'_>,
    reply: &mut Reply,
) -> Result<bool, Failure> {
    let defaults = [1.0, f64::NEG_INFINITY, f64::INFINITY].map(LongDouble::from);
    let numbers = options.numbers(LongDouble::parse, defaults, "a valid float")?;
    if !numbers[0].is_finite() {
        return Err(Failure::other("ERR BYFLOAT increment cannot be Infinity"));
    }
    let before = txn.string(key, |text| LongDouble::parse(text.map_or(b"0", Text::bytes)))?;
    let before = before.ok_or(Failure::NotFloat)?;
    if !before.is_finite() {
        return Err(Failure::other("ERR value cannot be Infinity"));
    }
    let after = options.limit(before + numbers[0], numbers);
    let shown = [after.unwrap_or(before), after.unwrap_or(before) - before];
    if !shown.iter().all(|it| it.is_finite()) {
        return Err(Failure::other(NOT_FINITE_ERROR));
    }
    if let Some(after) = after {
        txn.add_up_to(key, &after.digits())?;
        txn.announce(b'$', "incrbyfloat", key);
    }
    for digits in shown.map(LongDouble::digits) {
        match reply.protocol {
            Protocol::Resp2 => reply.text(&digits),
            Protocol::Resp3 => reply.raw(format!(",{digits}\r\n").as_bytes()),
        }
    }
    Ok(after.is_some())
}
