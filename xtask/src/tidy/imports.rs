//! Imports between the files of a crate, read from their text.
//!
//! A file imports from another if it names an item that the other defines, in a `use` or in a path.
//! Re-exports are followed to the definition, and are no import themselves. Tests are left out.
//! Method calls are not seen, because only the compiler knows their types.

use std::collections::{BTreeMap, BTreeSet};

use crate::tidy::{File, source};

/// Keywords that introduce an item.
const DEFINITIONS: [&str; 7] = ["struct", "enum", "trait", "type", "fn", "const", "static"];

/// Limit of the re-exports that are followed, because globs may form a cycle.
const MAX_REEXPORT_HOPS: usize = 8;

/// The path of a module from the root of its crate, such as `["engine", "reader"]`.
pub type ModulePath = Vec<String>;

/// One mention of an item of another file.
pub struct Import<'a> {
    /// The module of the importing file.
    pub from: ModulePath,
    /// The module of the file that defines the item.
    pub to: ModulePath,
    pub file: &'a File,
    pub line: usize,
    pub name: String,
}

/// The modules of one crate.
pub struct Modules<'a>(BTreeMap<ModulePath, Module<'a>>);

struct Module<'a> {
    file: &'a File,
    /// The module of the file. It differs from the module's own path for `mod name { … }`.
    outer: ModulePath,
    defined: BTreeSet<String>,
    /// Paths of the `use` declarations, by the name that they introduce.
    used: BTreeMap<String, Vec<String>>,
    globs: Vec<Vec<String>>,
    /// Paths outside of re-exports, with their lines.
    mentions: Vec<(usize, Vec<String>)>,
}

enum Target {
    Module(ModulePath),
    /// An item, with the module that defines it.
    Item(ModulePath),
}

/// A word, `::` or another single character, with its line.
type Token<'t> = (usize, &'t str);

impl<'a> Modules<'a> {
    /// Reads the library whose sources are in `folder`, which ends with a slash.
    pub fn read(folder: &str, files: &'a [File]) -> Self {
        let mut modules = Modules(BTreeMap::new());
        modules.read_file(folder, files, Vec::new());
        modules
    }

    /// Number of the files of a module, with those of the modules inside it.
    pub fn files_within(&self, path: &[String]) -> usize {
        self.0.iter().filter(|(at, module)| at.starts_with(path) && module.outer == **at).count()
    }

    /// Returns every mention of an item of another file.
    pub fn imports(&self) -> Vec<Import<'a>> {
        let mut imports = Vec::new();
        for (at, module) in &self.0 {
            for (line, path) in &module.mentions {
                let Some(Target::Item(home)) = self.resolve(at, path, MAX_REEXPORT_HOPS) else {
                    continue;
                };
                let from = module.outer.clone();
                let to = self.0[&home].outer.clone();
                if from != to {
                    let name = path.join("::");
                    imports.push(Import { from, to, file: module.file, line: *line, name });
                }
            }
        }
        imports
    }

    fn read_file(&mut self, folder: &str, files: &'a [File], at: ModulePath) {
        let stem = if at.is_empty() { "lib".to_owned() } else { at.join("/") };
        let names = [format!("{folder}{stem}.rs"), format!("{folder}{stem}/mod.rs")];
        let Some(file) = files.iter().find(|file| names.contains(&file.path)) else { return };
        let code = source::code_of(&file.text);
        let mut declared = Vec::new();
        self.read_module(file, &at, &at, &tokens(&code), &mut declared);
        for child in declared {
            self.read_file(folder, files, child);
        }
    }

    /// Reads the items of a module, and adds the modules that have their own file to `declared`.
    fn read_module(
        &mut self,
        file: &'a File,
        outer: &[String],
        at: &[String],
        mut rest: &[Token<'_>],
        declared: &mut Vec<ModulePath>,
    ) {
        let mut module = Module::new(file, outer);
        while !rest.is_empty() {
            let (item, after) = rest.split_at(item_length(rest));
            rest = after;
            let head: Vec<&str> =
                item.iter().map(|token| token.1).take_while(|it| *it != "{").collect();
            if head.windows(4).any(|words| words == ["cfg", "(", "test", ")"]) {
                continue;
            }
            let Some(keyword) = head.iter().position(|word| *word == "mod") else {
                module.read_item(&head, item);
                continue;
            };
            let child = [at, &[head[keyword + 1].to_owned()]].concat();
            match item.get(head.len() + 1..item.len() - 1) {
                Some(body) => self.read_module(file, outer, &child, body, declared),
                None => declared.push(child),
            }
        }
        self.0.insert(at.to_vec(), module);
    }

    /// Follows a path that is written in the module `from`. `None` if it leaves the crate.
    fn resolve(&self, from: &[String], path: &[String], hops: usize) -> Option<Target> {
        let mut at = from.to_vec();
        for (index, name) in path.iter().enumerate() {
            match name.as_str() {
                "crate" => at.clear(),
                "super" => drop(at.pop()),
                "self" => {}
                _ => match self.look_up(&at, name, index + 1 == path.len(), hops) {
                    Some(Target::Module(inner)) => at = inner,
                    // An item that the text does not show comes from a macro.
                    None if index > 0 && !self.0[&at].used.contains_key(name) => {
                        return Some(Target::Item(at));
                    }
                    other => return other,
                },
            }
        }
        Some(Target::Module(at))
    }

    /// Finds a name in a module. A function may share its name with a module: only the last name of
    /// a path can be the function.
    fn look_up(&self, at: &[String], name: &str, is_last: bool, hops: usize) -> Option<Target> {
        let module = &self.0[at];
        let hops = hops.checked_sub(1)?;
        let child = [at, &[name.to_owned()]].concat();
        let is_item = module.defined.contains(name) || module.used.contains_key(name);
        if self.0.contains_key(&child) && !(is_last && is_item) {
            return Some(Target::Module(child));
        }
        let is_function = !is_last && name.starts_with(char::is_lowercase);
        if module.defined.contains(name) && !is_function {
            return Some(Target::Item(at.to_vec()));
        }
        if let Some(path) = module.used.get(name) {
            return self.resolve(at, path, hops);
        }
        module.globs.iter().find_map(|glob| match self.resolve(at, glob, hops)? {
            Target::Module(other) => self.look_up(&other, name, is_last, hops),
            Target::Item(_) => None,
        })
    }
}

impl<'a> Module<'a> {
    fn new(file: &'a File, outer: &[String]) -> Self {
        Module {
            file,
            outer: outer.to_vec(),
            defined: BTreeSet::new(),
            used: BTreeMap::new(),
            globs: Vec::new(),
            mentions: Vec::new(),
        }
    }

    /// Notes the name and the paths of an item. `head` has its words before the first brace.
    fn read_item(&mut self, head: &[&str], mut rest: &[Token<'_>]) {
        let defines = |words: &&[&str]| DEFINITIONS.contains(&words[0]) && words[1] != "fn";
        if let ["macro_rules", "!", name] | [.., "]", "macro_rules", "!", name] = head {
            self.defined.insert((*name).to_owned());
        } else if let Some(words) = head.windows(2).find(defines) {
            self.defined.insert(words[1].to_owned());
        }
        let is_export = head.contains(&"pub") && head.contains(&"use");
        while let [(line, word), after @ ..] = rest {
            rest = match (*word, after) {
                ("use", _) => self.read_use(after, Vec::new(), is_export),
                // Fields and methods are no paths, and neither are the names that they declare.
                ("." | "fn", [(_, name), after @ ..]) if is_word(name) => after,
                (".", [(_, "."), after @ ..]) | (_, [(_, ":"), after @ ..]) => after,
                _ if is_word(word) => {
                    let (path, after) = split_path(rest);
                    self.mentions.push((*line, path));
                    after
                }
                _ => after,
            };
        }
    }

    /// Reads one tree of a `use` below `path`, and returns the tokens after it.
    fn read_use<'r, 't>(
        &mut self,
        tokens: &'r [Token<'t>],
        mut path: Vec<String>,
        is_export: bool,
    ) -> &'r [Token<'t>] {
        let (names, mut rest) = split_path(tokens);
        path.extend(names);
        if let [(_, "::"), after @ ..] = rest {
            rest = after;
        }
        match rest {
            [(_, "*"), ..] => self.globs.push([path, vec!["self".to_owned()]].concat()),
            [(_, "{"), ..] => {
                while let [(_, "{" | ","), inner @ ..] = rest {
                    let is_end = matches!(inner, [(_, "}"), ..]);
                    rest =
                        if is_end { inner } else { self.read_use(inner, path.clone(), is_export) };
                }
            }
            _ => {
                let mut name =
                    path.iter().rfind(|name| *name != "self").cloned().unwrap_or_default();
                if let [(_, "as"), (_, alias), after @ ..] = rest {
                    name = (*alias).to_owned();
                    rest = after;
                }
                if !is_export {
                    self.mentions.push((tokens[0].0, path.clone()));
                }
                self.used.insert(name, path);
                return rest;
            }
        }
        &rest[1..]
    }
}

fn is_word(token: &str) -> bool {
    token.starts_with(|letter: char| letter.is_alphanumeric() || letter == '_')
}

fn tokens(code: &str) -> Vec<Token<'_>> {
    let mut tokens = Vec::new();
    for (index, line) in code.lines().enumerate() {
        let mut rest = line.trim_start();
        while let Some(first) = rest.chars().next() {
            let word = rest.find(|letter: char| !letter.is_alphanumeric() && letter != '_');
            let length = match word.unwrap_or(rest.len()) {
                0 if rest.starts_with("::") => 2,
                0 => first.len_utf8(),
                length => length,
            };
            tokens.push((index + 1, &rest[..length]));
            rest = rest[length..].trim_start();
        }
    }
    tokens
}

/// Number of the tokens of the first item, with its attributes.
fn item_length(tokens: &[Token<'_>]) -> usize {
    let mut depth = 0;
    for (index, (_, token)) in tokens.iter().enumerate() {
        match *token {
            "{" | "(" | "[" => depth += 1,
            "}" | ")" | "]" => depth -= 1,
            _ => {}
        }
        if depth == 0 && matches!(*token, ";" | "}") {
            return index + 1;
        }
    }
    tokens.len()
}

/// Splits off the names of the path at the beginning. There may be none.
fn split_path<'r, 't>(mut rest: &'r [Token<'t>]) -> (Vec<String>, &'r [Token<'t>]) {
    let mut path = Vec::new();
    loop {
        rest = match (rest, path.is_empty()) {
            ([(_, name), after @ ..], true) | ([(_, "::"), (_, name), after @ ..], false)
                if is_word(name) =>
            {
                path.push((*name).to_owned());
                after
            }
            _ => return (path, rest),
        };
    }
}
