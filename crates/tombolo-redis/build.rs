//! Builds Lua from the sources in `lua-src`, with the change in `include/whole_hash.h`.

use std::{env, process::Command};

fn main() {
    if env::args().len() > 1 {
        let lua = lua_src::Build::new().build(lua_src::Lua51);
        println!("cargo::rerun-if-changed=include");
        println!("cargo::rustc-link-search=native={}", lua.lib_dir().display());
        // The linker sees this crate before `mlua`, so it does not know yet which of Lua's symbols
        // are needed. `+whole-archive` keeps them all.
        println!("cargo::rustc-link-lib=static:+whole-archive={}", lua.libs()[0]);
        return;
    }
    // `lua-src` takes compiler options only from `CFLAGS`. Changing the environment of a running
    // process is unsafe, so this script runs itself again with the variable set.
    let flags = env::var("CFLAGS").unwrap_or_default();
    let status = Command::new(env::current_exe().expect("the build script has a path"))
        .arg("compile")
        .env("CFLAGS", format!("{flags} -Iinclude -DLUA_USER_H=<whole_hash.h>"))
        .status();
    assert!(status.is_ok_and(|status| status.success()), "Lua could not be compiled");
}
