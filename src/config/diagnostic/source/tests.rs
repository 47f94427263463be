//! Tests for mapping byte offsets to lines and columns.

use proptest::prelude::*;

use super::*;

#[test]
fn positions_are_one_based_and_count_characters() {
    let source = Source::new("a", "ab\r\né€x\n\tz");
    let position = |offset| {
        let Position { line, column } = source.position(offset);
        (line, column)
    };
    assert_eq!([position(0), position(1), position(4)], [(1, 1), (1, 2), (2, 1)]);
    // After é (two bytes) and € (three bytes).
    assert_eq!([position(6), position(9), position(10)], [(2, 2), (2, 3), (2, 4)]);
    // Inside a character, after a tab, and past the end of the text.
    assert_eq!([position(7), position(12), position(99)], [(2, 2), (3, 2), (3, 3)]);
}

#[test]
fn span_is_clipped_to_its_first_line() {
    let source = Source::new("a", "[log]\r\nignore = [\n  1,\n]\n");
    assert_eq!(source.line(&(7..13)), ("ignore = [", 0..6));
    assert_eq!(source.line(&(16..24)), ("ignore = [", 9..10));
    assert_eq!(source.line(&(5..7)), ("[log]", 5..5));
    assert_eq!(source.line(&(24..24)), ("*", 1..1));
    assert_eq!(source.line(&(25..25)), ("", 0..0));
}

proptest! {
    #[test]
    fn any_span_has_a_line(text in "[a\r\né€]{0,20}", start in 0..40usize, length in 0..40usize) {
        let source = Source::new("a", &text);
        let (line, within) = source.line(&(start..start + length));
        prop_assert!(line.get(within).is_some());
        source.position(start);
    }
}
