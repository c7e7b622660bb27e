//! The content of a database in the model, and the few changes that all commands are made of.
//!
//! Every type is a list of elements here. For example, the hash `{a: 1}` is one element with the
//! name `a` and the value `1`. Each change also records a `KeyEffect`, from which `facts.rs` works
//! out the allowed results of a merge.

use std::collections::BTreeMap;

/// The type of a key. If a merge gives a key several types, readers see the one that comes first
/// here.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Type {
    String,
    Hash,
    SortedSet,
    Set,
    List,
}

/// A part of a key's value. A string is one element without a name. The elements of a set or a list
/// have no value. The value of a sorted set's element is its score.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Element {
    pub(crate) name: String,
    pub(crate) value: String,
    /// Expiry time of a hash's field.
    pub(crate) expires: Option<u64>,
}

/// The value of a key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct KeyContent {
    pub(crate) key_type: Type,
    /// The elements, at least one, in the order of [`KeyContent::sort`].
    pub(crate) elements: Vec<Element>,
    pub(crate) expires: Option<u64>,
}

/// A change of a key, in the terms of the merge rules.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum KeyEffect {
    /// An element is written. It replaces the versions of that element which the writer had seen.
    Put(Type, Element),
    /// An element is incremented. The fields are its type, its name, the amount, and the key's
    /// expiry at that moment.
    Add(Type, String, i64, Option<u64>),
    /// The element with this name is removed.
    Remove(Type, String),
    /// A string or a hash field keeps its value, and gets the expiry of the given element.
    UpdateTtl(Type, Element),
    /// The key gets an expiry, or none.
    Expire(Type, Option<u64>),
    /// The key is created or removed, so that an earlier expiry does not count any more.
    CreateOrDelete,
}

/// The keys of a database at one time.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Content {
    pub(crate) keys: BTreeMap<String, KeyContent>,
    /// The changes that commands have made, each with its key.
    pub(crate) effects: Vec<(String, KeyEffect)>,
}

impl Type {
    pub(crate) const ALL: [Type; 5] =
        [Type::String, Type::Hash, Type::SortedSet, Type::Set, Type::List];

    /// Returns the reply of `TYPE`.
    pub(crate) fn name(self) -> &'static str {
        ["string", "hash", "zset", "set", "list"][self as usize]
    }
}

impl Element {
    pub(crate) fn new(name: &str, value: &str) -> Element {
        Element { name: name.to_string(), value: value.to_string(), expires: None }
    }
}

impl KeyContent {
    /// Returns the value as readers see it at `now`.
    pub(crate) fn at(&self, now: u64) -> Option<KeyContent> {
        let lives = |expires: Option<u64>| expires.is_none_or(|expires| now < expires);
        let mut item = self.clone();
        item.elements.retain(|element| lives(element.expires));
        (lives(item.expires) && !item.elements.is_empty()).then_some(item)
    }

    /// Returns the times at which the key or one of its fields expires.
    pub(crate) fn deadlines(&self) -> impl Iterator<Item = u64> {
        self.elements.iter().filter_map(|element| element.expires).chain(self.expires)
    }

    /// Returns the length of all names and values together.
    pub(crate) fn bytes(&self) -> usize {
        self.elements.iter().map(|element| element.name.len() + element.value.len()).sum()
    }

    pub(crate) fn position(&self, name: &str) -> Option<usize> {
        self.elements.iter().position(|element| element.name == name)
    }

    /// Sorts a sorted set by score and name, and a hash or a set by name.
    pub(crate) fn sort(&mut self) {
        let score = |element: &Element| element.value.parse::<i64>().expect("an integer score");
        match self.key_type {
            Type::SortedSet => self.elements.sort_by_key(|one| (score(one), one.name.clone())),
            Type::Hash | Type::Set => self.elements.sort_by(|one, two| one.name.cmp(&two.name)),
            Type::String | Type::List => {}
        }
    }
}

impl Content {
    /// Returns the content as readers see it at `now`.
    pub(crate) fn at(&self, now: u64) -> Content {
        let keys = self.keys.iter().filter_map(|(key, item)| Some((key.clone(), item.at(now)?)));
        Content { keys: keys.collect(), effects: Vec::new() }
    }

    fn note(&mut self, key: &str, effect: KeyEffect) {
        self.effects.push((key.to_string(), effect));
    }

    /// Returns the value of a key, and creates an empty one if the key does not exist.
    fn open(&mut self, key: &str, key_type: Type) -> &mut KeyContent {
        if !self.keys.contains_key(key) {
            self.note(key, KeyEffect::CreateOrDelete);
        }
        let empty = KeyContent { key_type, elements: Vec::new(), expires: None };
        self.keys.entry(key.to_string()).or_insert(empty)
    }

    /// Stores an element in the place of the one with its name. Returns true if the element is new.
    fn store(&mut self, key: &str, key_type: Type, element: Element) -> bool {
        let item = self.open(key, key_type);
        let old = item.position(&element.name).map(|at| item.elements.remove(at));
        item.elements.push(element);
        item.sort();
        old.is_none()
    }

    /// Writes an element of a hash, a set or a sorted set. Returns true if the element is new.
    pub(super) fn put(&mut self, key: &str, key_type: Type, element: Element) -> bool {
        let is_new = self.store(key, key_type, element.clone());
        self.note(key, KeyEffect::Put(key_type, element));
        is_new
    }

    /// Increments an element by `amount`. `sum` is the element with its new value.
    pub(super) fn add(&mut self, key: &str, key_type: Type, sum: Element, amount: i64) {
        let name = sum.name.clone();
        self.store(key, key_type, sum);
        self.note(key, KeyEffect::Add(key_type, name, amount, self.keys[key].expires));
    }

    /// Inserts an element into a list. Returns the length of the list.
    pub(super) fn insert(&mut self, key: &str, at: usize, element: &str) -> usize {
        let list = &mut self.open(key, Type::List).elements;
        list.insert(at, Element::new(element, ""));
        let length = list.len();
        self.note(key, KeyEffect::Put(Type::List, Element::new(element, "")));
        length
    }

    /// Removes the element at a position. The key ends with its last element.
    pub(super) fn remove(&mut self, key: &str, at: usize) -> Element {
        let item = self.keys.get_mut(key).expect("the key has an element");
        let element = item.elements.remove(at);
        let is_empty = item.elements.is_empty();
        let effect = KeyEffect::Remove(item.key_type, element.name.clone());
        self.note(key, effect);
        if is_empty {
            self.keys.remove(key);
            self.note(key, KeyEffect::CreateOrDelete);
        }
        element
    }

    /// Deletes a key. Returns true if it existed.
    pub(crate) fn delete(&mut self, key: &str) -> bool {
        let existed = self.keys.contains_key(key);
        while self.keys.contains_key(key) {
            self.remove(key, 0);
        }
        existed
    }

    /// Replaces the entire value of a key.
    pub(super) fn replace(&mut self, key: &str, item: KeyContent) {
        self.delete(key);
        self.note(key, KeyEffect::CreateOrDelete);
        for mut element in item.elements.clone() {
            if item.key_type == Type::String {
                element.expires = item.expires;
            }
            self.note(key, KeyEffect::Put(item.key_type, element));
        }
        if item.expires.is_some() && item.key_type != Type::String {
            self.note(key, KeyEffect::Expire(item.key_type, item.expires));
        }
        self.keys.insert(key.to_string(), item);
    }

    /// Changes the expiry of a key that exists.
    pub(super) fn expire(&mut self, key: &str, expires: Option<u64>) {
        let item = self.keys.get_mut(key).expect("the key exists");
        item.expires = expires;
        let key_type = item.key_type;
        if key_type == Type::String {
            let updated = Element { expires, ..item.elements[0].clone() };
            self.note(key, KeyEffect::UpdateTtl(key_type, updated));
        }
        self.note(key, KeyEffect::Expire(key_type, expires));
    }

    /// Changes the expiry of the field at a position.
    pub(super) fn expire_field(&mut self, key: &str, at: usize, expires: Option<u64>) {
        let field = &mut self.keys.get_mut(key).expect("the key exists").elements[at];
        field.expires = expires;
        let updated = field.clone();
        self.note(key, KeyEffect::UpdateTtl(Type::Hash, updated));
    }
}
