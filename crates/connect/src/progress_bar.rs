//! A progress bar on standard error. It is hidden if that is not a terminal, and cleared when it is dropped.

use indicatif::{ProgressBar, ProgressStyle};

/// A bar of `length` steps; `template` is in the syntax of `indicatif`.
pub fn progress_bar(length: u64, template: &'static str) -> ProgressBar {
    let style = ProgressStyle::with_template(template).expect("the template is valid");
    ProgressBar::new(length).with_style(style.progress_chars("=> "))
}
