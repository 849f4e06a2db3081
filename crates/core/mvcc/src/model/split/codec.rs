//! The encoding of the steps of a split, and of the split state in the state row and in outcomes.
//!
//! Invariant: as in `command_codec`. The layout is in `docs/formats/mvcc.md`.

use base::codec;

use super::{
    MergeProgress, MergeSide, MergeStep, SplitOpening, SplitSeal, SplitSource, SplitState, SplitStep, SplitSwitch,
};

codec!(enum SplitStep {
    1 => Begin { attempt, rules },
    2 => Seal { attempt },
    3 => Reopen { attempt },
    4 => Retire,
    5 => Receive { floor },
    6 => Copy(changes),
    7 => Open(opening),
    8 => Switch(switch),
    9 => Replace { switch, upper, live },
    10 => Merge(side, step),
    11 => OpenWithRecords { side, opening, records },
});
codec!(enum MergeSide {
    0 => Lower,
    1 => Upper,
});
codec!(enum MergeStep {
    1 => Receive(floor),
    2 => Copy(changes),
    3 => Ready,
    4 => Open(opening),
});
codec!(struct MergeProgress { cursor, is_ready, is_complete });
codec!(struct SplitOpening { revision, compacted, lease_number, has_sealed_copies, rules, versions });
codec!(struct SplitSwitch { change, attempt, source, targets, rules });

codec!(enum SplitState {
    0 => Unused,
    1 => Receiving(cursor),
    2 => Opened,
    3 => Copying(source),
    4 => Sealed(source, seal),
    5 => Reopened { attempt },
    6 => Retired,
});
codec!(struct SplitSource { attempt, floor, has_floor_events, rules });
codec!(struct SplitSeal { revision, last, is_drained });
