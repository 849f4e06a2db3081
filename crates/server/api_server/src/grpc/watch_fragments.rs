//! Splits a large watch response into fragments, for watches that were created with `fragment`.

use std::collections::VecDeque;

use api::etcdserverpb as pb;
use prost::Message as _;

/// Splits a response into fragments below `bytes_max`, as far as its events allow. All but the last have `fragment`
/// set.
pub fn fragments(mut response: pb::WatchResponse, bytes_max: usize) -> VecDeque<pb::WatchResponse> {
    let events = std::mem::take(&mut response.events);
    // Bytes of the `fragment` flag, and of the tag and length before each event.
    let (empty, overhead) = (response.encoded_len() + 2, 1 + 10);
    let mut pieces = VecDeque::new();
    let (mut piece, mut bytes) = (Vec::new(), empty);
    for event in events {
        let event_bytes = event.encoded_len() + overhead;
        if !piece.is_empty() && bytes + event_bytes >= bytes_max {
            let events = std::mem::take(&mut piece);
            pieces.push_back(pb::WatchResponse { events, fragment: true, ..response.clone() });
            bytes = empty;
        }
        bytes += event_bytes;
        piece.push(event);
    }
    pieces.push_back(pb::WatchResponse { events: piece, ..response });
    pieces
}

#[cfg(test)]
mod tests {
    use api::mvccpb;

    use super::*;

    #[test]
    fn a_response_is_split_by_events_and_all_pieces_but_the_last_are_marked() {
        let event = |bytes: usize| mvccpb::Event {
            kv: Some(mvccpb::KeyValue { value: vec![7; bytes].into(), ..Default::default() }),
            ..Default::default()
        };
        let events: Vec<_> = [10, 40, 50, 300, 10].into_iter().map(event).collect();
        let whole = pb::WatchResponse { watch_id: 3, events: events.clone(), ..Default::default() };
        let pieces = fragments(whole.clone(), 140);
        let shape: Vec<_> = pieces.iter().map(|piece| (piece.events.len(), piece.fragment, piece.watch_id)).collect();
        assert_eq!(shape, [(2, true, 3), (1, true, 3), (1, true, 3), (1, false, 3)]);
        assert!(pieces.iter().all(|piece| piece.events.len() == 1 || piece.encoded_len() < 140));
        assert_eq!(pieces.into_iter().flat_map(|piece| piece.events).collect::<Vec<_>>(), events);
        assert_eq!(fragments(whole.clone(), 10_000), [whole]);
    }
}
