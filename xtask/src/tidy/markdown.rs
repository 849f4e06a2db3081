//! Prepares Markdown for the checks: removes code blocks and code spans, and computes heading anchors.
//!
//! Removal keeps the line breaks, so line numbers in the result match the page.

use std::collections::BTreeMap;

/// The page with the lines of fenced blocks emptied.
#[must_use]
pub fn without_blocks(page: &str) -> String {
    let mut fenced = false;
    let mut kept = String::new();
    for line in page.lines() {
        let fence = line.trim_start().starts_with("```");
        fenced ^= fence;
        kept.push_str(if fenced || fence { "" } else { line });
        kept.push('\n');
    }
    kept
}

/// The text without code spans. A span may continue on the next line, but ends with its paragraph.
#[must_use]
pub fn without_spans(text: &str) -> String {
    let mut inside = false;
    let mut kept = String::new();
    for line in text.lines() {
        inside &= !line.trim().is_empty();
        for character in line.chars() {
            inside ^= character == '`';
            if !inside {
                kept.push(character);
            }
        }
        kept.push('\n');
    }
    kept
}

/// The anchors that GitHub gives the headings of a page. One that was there before gets a number: `#rules-1`.
#[must_use]
pub fn anchors(page: &str) -> Vec<String> {
    let mut times = BTreeMap::new();
    let mut anchors = Vec::new();
    for line in without_blocks(page).lines() {
        let Some(heading) = line.strip_prefix('#').and_then(|rest| rest.trim_start_matches('#').strip_prefix(' '))
        else {
            continue;
        };
        let anchor = anchor(heading);
        let before = times.entry(anchor.clone()).or_insert(0);
        anchors.push(if *before == 0 { anchor } else { format!("{anchor}-{before}") });
        *before += 1;
    }
    anchors
}

/// Lower case, blanks to dashes, everything else that is not a word dropped, and of a link its target.
fn anchor(heading: &str) -> String {
    let mut parts = heading.trim().split("](");
    let mut shown = parts.next().unwrap_or("").to_lowercase();
    for part in parts {
        shown.push_str(&part.split_once(')').map_or("", |(_, after)| after).to_lowercase());
    }
    let kept = shown.chars().filter(|c| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_'));
    kept.map(|c| if c == ' ' { '-' } else { c }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn anchors_are_those_of_github() {
        let page =
            "# What's `a_b`, and C++?\n## Rules\n```sh\n# Rules\n```\n#hash\n## Rules\n### Über [us](x.md) – all\n";
        assert_eq!(anchors(page), ["whats-a_b-and-c", "rules", "rules-1", "über-us--all"]);
    }

    #[test]
    fn code_is_left_out_and_lines_stay() {
        let page = "a `b\nc` d\n```\ne\n```\nan open ` ends\n\nhere\n";
        assert_eq!(without_spans(&without_blocks(page)), "a \n` d\n\n\n\nan open \n\nhere\n");
    }
}
