use super::*;

/// Asserts that exactly the parts of `text` between `«` and `»` are replaced.
#[track_caller]
fn check(text: &str) {
    let mut expected = String::new();
    let mut hidden = false;
    for letter in text.chars() {
        match letter {
            '«' => hidden = true,
            '»' => hidden = false,
            '\n' => expected.push('\n'),
            _ if hidden => expected.push_str(&" ".repeat(letter.len_utf8())),
            _ => expected.push(letter),
        }
    }
    assert_eq!(code_of(&text.replace(['«', '»'], "")), expected);
}

#[test]
fn comments_are_replaced() {
    check("let a = 1; «// { \" '»\nlet b = 2;");
    check("«/// a { doc»\nfn a() {}\n«//! {»");
    check("a «/* { /* nested { */ \" */» b «/**/» c");
    check("a «/* without an end\n {»");
    check("a / b * c");
}

#[test]
fn strings_are_replaced() {
    check(r#"let a = «"{ // no comment"»; b"#);
    check(r#"let a = «"\" { \\"»; b"#);
    check("let a = «\"two\nlines {\"»; b");
    check("let a = «r\"\\\"»; b");
    check(r###"let a = «r#"{ " }"#»; b"###);
    check(r###"let a = b«r#"{"#», b«"{"»; b"###);
    check("let für = «\"ü\"»; b");
}

#[test]
fn characters_are_replaced_but_not_lifetimes() {
    check("a(«'{'», «'\"'», «'\\''», «'\\u{7B}'», «'ü'», b«'{'»)");
    check("fn a<'a, 'b>(b: &'a str) -> Cow<'_, str> {}");
    check("'outer: loop { break 'outer; }");
    check("let r#type = r; var(r) + for_r");
}

#[test]
fn words_are_found_as_a_whole() {
    assert_eq!(words("fn of fnord, xfn;fn", "fn").collect::<Vec<_>>(), [0, 17]);
    assert_eq!(words("std::a; mystd::b", "std::").collect::<Vec<_>>(), [0]);
    assert_eq!(words("a/b//b", "/b").collect::<Vec<_>>(), [1, 4]);
    assert_eq!(words("ABC ABCD üABC", "ABC").collect::<Vec<_>>(), [0]);
}
