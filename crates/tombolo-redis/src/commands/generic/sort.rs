//! SORT and SORT_RO: sorting the elements of a list, set or sorted set, optionally with lookups in
//! other keys.

use std::cmp::Ordering;

use tombolo_data::{CollectionType, End, Member, Members, Transaction, Value};

use crate::{
    commands::arguments::parse_integer,
    protocol::{Args, Failure, Reply, parse_float},
    spec::{Access, CommandResult, StoreOptions},
};

/// Maximum memory for the values that one request looks up in other keys, in bytes.
const MAX_SORT_LOOKUP_BYTES: usize = 64 << 20;

/// Options of SORT.
#[derive(Default)]
struct SortOptions<'a> {
    /// BY pattern of the keys whose values decide the order. A pattern without `*` turns sorting
    /// off.
    by: Option<&'a [u8]>,
    /// GET patterns of the keys whose values are returned instead of the elements.
    get: Vec<&'a [u8]>,
    /// Offset and count of LIMIT. A negative count means all remaining elements.
    limit: Option<(i64, i64)>,
    descending: bool,
    /// True if elements are compared as bytes and not as numbers (ALPHA).
    alphabetic: bool,
    store: Option<&'a [u8]>,
}

/// Values of other keys by which elements are sorted, or that are returned for them.
struct SortLookups<'t, 'a> {
    txn: &'t mut Transaction<'a>,
    /// Memory that the results take, in bytes.
    size: usize,
}

impl SortLookups<'_, '_> {
    /// Looks up the key that `pattern` names for an element, and counts the result against the
    /// memory limit.
    fn find(&mut self, pattern: &[u8], element: &[u8]) -> Result<Option<Vec<u8>>, Failure> {
        self.txn.charge(pattern.len() as u64 / 8 + 2, element.len())?;
        let found = look_up(self.txn, pattern, element);
        self.size += size_of_val(&found) + found.as_ref().map_or(0, Vec::len);
        // A pattern may name the same large value for every element.
        if self.size > MAX_SORT_LOOKUP_BYTES {
            let text = format!(
                "ERR SORT would read more than {MAX_SORT_LOOKUP_BYTES} bytes from other keys; add a LIMIT, or use \
                 fewer patterns"
            );
            return Err(Failure::Other(text));
        }
        Ok(found)
    }
}

/// The sort key of an element.
enum SortWeight {
    Number(f64),
    /// A textual sort key. `None` stands for a missing value, which sorts first.
    Text(Option<Vec<u8>>),
}

impl SortWeight {
    fn compare(&self, other: &SortWeight) -> Ordering {
        match (self, other) {
            (SortWeight::Number(one), SortWeight::Number(other)) => {
                one.partial_cmp(other).unwrap_or(Ordering::Equal)
            }
            (SortWeight::Text(one), SortWeight::Text(other)) => one.cmp(other),
            // All weights of one request are numbers, or all are texts.
            _ => Ordering::Equal,
        }
    }
}

impl<'a> SortOptions<'a> {
    fn parse(args: Args<'a>) -> Result<SortOptions<'a>, Failure> {
        let mut options = SortOptions::default();
        let mut remaining = args.from(2);
        while let Some(arg) = remaining.next() {
            let mut value = || remaining.next().ok_or(Failure::Syntax);
            match arg.to_ascii_lowercase().as_slice() {
                b"asc" => options.descending = false,
                b"desc" => options.descending = true,
                b"alpha" => options.alphabetic = true,
                b"by" => options.by = Some(value()?),
                b"get" => options.get.push(value()?),
                b"store" => options.store = Some(value()?),
                b"limit" => {
                    let skip = parse_integer(value()?)?;
                    options.limit = Some((skip, parse_integer(value()?)?));
                }
                _ => return Err(Failure::Syntax),
            }
        }
        Ok(options)
    }

    fn weight(
        &self,
        others: &mut SortLookups<'_, '_>,
        element: &[u8],
    ) -> Result<SortWeight, Failure> {
        let text = match self.by {
            Some(pattern) => others.find(pattern, element)?,
            None => Some(element.to_vec()),
        };
        if self.alphabetic {
            return Ok(SortWeight::Text(text));
        }
        let number = match text.as_deref() {
            None | Some(b"") => Some(0.0),
            // Redis parses numbers with C's `strtod`, which skips leading spaces.
            Some(text) => parse_float(text.trim_ascii_start()),
        };
        let text = "ERR One or more scores can't be converted into double";
        number.map(SortWeight::Number).ok_or_else(|| Failure::other(text))
    }

    /// Brings the elements into the order of the request, and drops those outside of its limit.
    fn arrange(
        &self,
        others: &mut SortLookups<'_, '_>,
        members: &Members,
    ) -> Result<Vec<Vec<u8>>, Failure> {
        let len = members.len();
        let (skip, count) = self.limit.unwrap_or((0, -1));
        let start = usize::try_from(skip).unwrap_or(0).min(len);
        let end = start + usize::try_from(count).unwrap_or(len).min(len - start);
        let is_list = members.of() == CollectionType::List;
        let text = |it: Member<'_>| if is_list { it.value() } else { it.name() }.to_vec();
        let sorts = self.by.is_none_or(|pattern| pattern.contains(&b'*'));
        if !sorts && members.of() != CollectionType::Set {
            return Ok(match self.descending {
                true => members.range_back(len - end..len - start).map(text).collect(),
                false => members.range(start..end).map(text).collect(),
            });
        }
        let mut elements: Vec<Vec<u8>> = members.iter().map(text).collect();
        others.txn.charge(len as u64 * u64::from(len.max(1).ilog2()), 0)?;
        if sorts {
            let weighed = elements.into_iter().map(|it| Ok((self.weight(others, &it)?, it)));
            let mut weighed: Vec<(SortWeight, Vec<u8>)> =
                weighed.collect::<Result<_, Failure>>()?;
            weighed.sort_unstable_by(|(one, first), (other, second)| {
                // Redis also orders elements of equal weight by their bytes.
                let order = one.compare(other).then_with(|| first.cmp(second));
                if self.descending { order.reverse() } else { order }
            });
            elements = weighed.into_iter().map(|(_, element)| element).collect();
        } else {
            // Redis sorts a set in any case if a script asks, or if the result is stored.
            elements.sort_unstable();
        }
        Ok(elements.drain(start..end).collect())
    }
}

/// Returns the elements of a list, set or sorted set.
fn sortable_elements(txn: &mut Transaction<'_>, key: &[u8]) -> Result<Members, Failure> {
    txn.value(key, |value| match value {
        Value::Missing => Ok(Members::none(CollectionType::List)),
        Value::List(all) | Value::Set(all) | Value::SortedSet(all) => Ok(all),
        Value::String(_) | Value::Hash(_) | Value::Stream(_) => Err(Failure::WrongType),
    })
}

/// Looks up the key that a pattern names for an element. `weight_*` names a string, and
/// `object_*->weight` a field of a hash.
fn look_up(txn: &mut Transaction<'_>, pattern: &[u8], element: &[u8]) -> Option<Vec<u8>> {
    if pattern == b"#" {
        return Some(element.to_vec());
    }
    let star = pattern.iter().position(|byte| *byte == b'*')?;
    let rest = &pattern[star + 1..];
    let arrow = rest.windows(2).position(|pair| pair == b"->");
    let arrow = arrow.filter(|arrow| arrow + 2 < rest.len());
    let key = [&pattern[..star], element, &rest[..arrow.unwrap_or(rest.len())]].concat();

    txn.whole_value(&key, |value| match (value, arrow) {
        (Value::String(text), None) => Some(text.bytes().to_vec()),
        (Value::Hash(fields), Some(arrow)) => {
            fields.get(&rest[arrow + 2..]).map(|field| field.value().to_vec())
        }
        // As in Redis, a key of another type counts as missing.
        _ => None,
    })
}

pub(super) fn sort(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    let options = SortOptions::parse(args)?;
    let elements = sortable_elements(txn, args.at(1))?;
    let mut others = SortLookups { txn, size: 0 };
    let elements = options.arrange(&mut others, &elements)?;
    let mut found = Vec::new();
    for element in elements {
        for pattern in &options.get {
            found.push(others.find(pattern, &element)?);
        }
        // Without GET, the result has the elements themselves.
        if options.get.is_empty() {
            found.push(Some(element));
        }
    }
    let Some(destination) = options.store else {
        reply.array(found.len());
        found.iter().for_each(|value| match value {
            Some(value) => reply.bulk(value),
            None => reply.null(),
        });
        return Ok(());
    };
    // Delete the old value first, because it may have another type.
    txn.delete_stored(destination)?;
    let elements = found.iter().map(|it| it.as_deref().unwrap_or_default());
    txn.list_mut(destination)?.push(End::Right, elements)?;
    txn.announce(b'o', "overwritten", destination);
    txn.announce(b'l', "sortstore", destination);
    reply.count(found.len());
    Ok(())
}

pub(super) fn sort_ro(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    match SortOptions::parse(args)?.store {
        Some(_) => Err(Failure::Syntax),
        None => sort(txn, args, reply),
    }
}

/// Patterns of BY and GET build key names from the elements, so they can read any key.
pub(super) fn sort_access_to_all(args: Args<'_>) -> Option<Access> {
    let mut patterns = StoreOptions { from: 2, options: &["by", "get"] }.positions(args);
    patterns.any(|index| args.at(index).contains(&b'*')).then_some(Access::READ)
}
