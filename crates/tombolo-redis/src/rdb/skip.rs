//! Skipping what Tombolo has no place for.

use std::io::Read;

use super::format::form;
use super::input::{Input, ReadError};

/// Skips a value that no [`Type`](super::Type) stands for. Returns a description of it.
pub(super) fn skip_value(form: u8, input: &mut Input<'_, impl Read>) -> Result<String, ReadError> {
    match form {
        form::MODULE => Ok(format!("a value of the module type {}", skip_module(input)?)),
        form::MODULE_WITHOUT_END => {
            let name = module_name(input.length()?);
            Err(input.unreadable(format!("a value of the module type {name} from before Redis 4")))
        }
        form::ARRAY => skip_array(input).map(|()| "an array of Redis 8.8".to_owned()),
        form::CRON_JOB_OF_KEYDB => {
            // The script, the start and the interval, the keys, and the arguments.
            input.string()?;
            input.array::<16>()?;
            input.many(|input| input.string().map(drop))?;
            input.many(|input| input.string().map(drop))?;
            Ok("a cron job of KeyDB".to_owned())
        }
        _ => Err(input.unreadable(format!("damage, or an unknown kind of value ({form})"))),
    }
}

/// Skips the data of a module type, and returns its name.
pub(super) fn skip_module(input: &mut Input<'_, impl Read>) -> Result<String, ReadError> {
    let name = module_name(input.length()?);
    skip_tagged(input).map(|()| name)
}

/// Skips what a module has written: values with a tag each, up to the tag 0.
pub(super) fn skip_tagged(input: &mut Input<'_, impl Read>) -> Result<(), ReadError> {
    loop {
        match input.length()? {
            0 => return Ok(()),
            1 | 2 => _ = input.length()?,
            3 => _ = input.array::<4>()?,
            4 => _ = input.array::<8>()?,
            5 => _ = input.string()?,
            _ => return Err(input.damaged()),
        }
    }
}

/// Returns the name in the id of a module type: nine characters of 6 bits, before a version.
fn module_name(id: u64) -> String {
    let character = |index: u64| match (id >> (58 - 6 * index)) as u8 & 0x3f {
        code @ 0..26 => b'A' + code,
        code @ 26..52 => b'a' + (code - 26),
        code @ 52..62 => b'0' + (code - 52),
        62 => b'-',
        _ => b'_',
    };
    (0..9).map(character).map(char::from).collect()
}

fn skip_array(input: &mut Input<'_, impl Read>) -> Result<(), ReadError> {
    let count = input.length()?;
    let has_cursor = input.length()? != 0;
    input.skip_lengths(has_cursor.into())?;
    (0..count).try_for_each(|_| {
        // The index, then a tag for a string, an integer or a float.
        input.length()?;
        match input.length()? {
            0 | 3 => input.string().map(drop),
            1 | 2 => input.array::<8>().map(drop),
            _ => Err(input.damaged()),
        }
    })
}
