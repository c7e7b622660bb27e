//! Passwords, and their comparison.

use std::{fmt, ops::Deref};

/// A configured password. `Debug` does not print it.
#[derive(Clone, PartialEq, Eq)]
pub struct Password(String);

impl From<String> for Password {
    fn from(password: String) -> Password {
        Password(password)
    }
}

impl From<&str> for Password {
    fn from(password: &str) -> Password {
        Password(password.to_owned())
    }
}

impl Deref for Password {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("withheld")
    }
}

/// Compares in constant time, so that response times do not reveal how much of a guess is right.
pub(crate) fn same(secret: &[u8], guess: &[u8]) -> bool {
    let differences = secret.iter().zip(guess).fold(0, |all, (a, b)| all | (a ^ b));
    // Without `black_box` the compiler may end the loop at the first difference.
    secret.len() == guess.len() && std::hint::black_box(differences) == 0
}

#[cfg(test)]
mod tests {
    use super::{Password, same};

    #[test]
    fn a_password_is_not_printed() {
        assert_eq!(format!("{:?}", Password::from("secret")), "withheld");
    }

    #[test]
    fn passwords_are_compared_in_full() {
        assert!(same(b"", b""));
        assert!(same(b"secret", b"secret"));
        assert!(!same(b"secret", b"secres"));
        assert!(!same(b"secret", b"secre"));
        assert!(!same(b"secret", b"secrets"));
    }
}
