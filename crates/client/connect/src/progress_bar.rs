//! A progress bar on standard error. It is hidden if that is not a terminal, and cleared when it is dropped.

use indicatif::{ProgressBar, ProgressStyle};

/// A bar of `length` steps; `template` is in the syntax of `indicatif`.
pub fn progress_bar(length: u64, template: &'static str) -> ProgressBar {
    let style = ProgressStyle::with_template(template).expect("the template is valid");
    ProgressBar::new(length).with_style(style.progress_chars("=> "))
}

/// Moves a bar whose length was not known at first, or changes.
pub fn set_progress(bar: &ProgressBar, done: u64, total: u64) {
    bar.update(|state| {
        state.set_len(total);
        state.set_pos(done);
    });
}

/// A bar for an operation with several steps; see [`begin_step`].
pub fn step_bar() -> ProgressBar {
    progress_bar(1, "{msg:11} [{bar:30}] {percent:>3}% {elapsed}, {eta} left in this step")
}

/// Starts a step of a [`step_bar`]. Returns the function that receives the work that is done, and the total.
pub fn begin_step(bar: ProgressBar, step: &'static str) -> impl Fn(u64, u64) {
    bar.set_position(0);
    bar.reset_eta();
    bar.set_message(step);
    move |done, total| set_progress(&bar, done, total)
}
