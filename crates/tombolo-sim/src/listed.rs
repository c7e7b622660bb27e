//! Enums with a list of all their variants, so that each variant can be counted.

/// Defines an enum, and a constant that lists its variants.
macro_rules! listed {
    (
        $(#[$about:meta])+ $name:ident;
        $(#[$about_list:meta])+ $list:ident;
        $($(#[$about_variant:meta])+ $variant:ident,)+
    ) => {
        $(#[$about])+
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum $name {
            $($(#[$about_variant])+ $variant,)+
        }

        $(#[$about_list])+
        pub const $list: &[$name] = &[$($name::$variant),+];
    };
}

pub(crate) use listed;
