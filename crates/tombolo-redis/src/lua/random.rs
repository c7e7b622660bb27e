//! `math.random`, with a state that belongs to one script. Lua's own shares that of the process.

use super::errors::misuse;
use mlua::{Lua, Table};
use std::cell::Cell;
use std::rc::Rc;

/// The generator of POSIX's `lrand48`, which Redis uses too: a seed gives the same numbers.
#[derive(Clone, Default)]
pub(super) struct Random(Rc<Cell<u64>>);

impl Random {
    pub(super) fn seed(&self, seed: u64) {
        self.0.set(seed << 16 | 0x330e);
    }

    /// Returns a number from 0 up to 1, without 1.
    fn next(&self) -> f64 {
        let state = self.0.get().wrapping_mul(0x5_deec_e66d).wrapping_add(0xb) % (1 << 48);
        self.0.set(state);
        ((state >> 17) % i32::MAX as u64) as f64 / f64::from(i32::MAX)
    }

    /// Replaces the functions in Lua's library `math`.
    pub(super) fn install(&self, lua: &Lua, library: &Table) -> mlua::Result<()> {
        let random = self.clone();
        let draw = move |lua: &Lua, ends: (Option<f64>, Option<f64>)| {
            let (low, high, arg_number) = match ends {
                (None, _) => return Ok(random.next()),
                (Some(high), None) => (1.0, high.trunc(), 1),
                (Some(low), Some(high)) => (low.trunc(), high.trunc(), 2),
            };
            if low > high {
                let text = format!("bad argument #{arg_number} to 'random' (interval is empty)");
                return Err(misuse(lua, text));
            }
            Ok((random.next() * (high - low + 1.0)).floor() + low)
        };
        library.raw_set("random", lua.create_function(draw)?)?;
        let random = self.clone();
        let seed = move |_: &Lua, seed: f64| {
            random.seed(u64::from(seed as i64 as u32));
            Ok(())
        };
        library.raw_set("randomseed", lua.create_function(seed)?)
    }
}
