//! Whether a scrape shows the names that users have given to queues, limits and archives.

/// How the metrics of queues, limits and archives are rendered.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Names {
    /// Each has its own series, with its name as a label.
    #[default]
    Shown,
    /// They share series without that label. An alert that would fire for one of them fires for the shared series.
    Hidden,
}
