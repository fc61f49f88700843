//! What a server's first HTTP/2 frame says about it (RFC 9113, sections 4.1, 6.5 and 6.8).

const FRAME_HEADER_BYTES: usize = 9;
const FRAME_TYPE_OFFSET: usize = 3;
const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;
const DEBUG_DATA_OFFSET: usize = 17;

const MAX_CONCURRENT_STREAMS: u16 = 3;
const INITIAL_WINDOW_SIZE: u16 = 4;
const MAX_FRAME_SIZE: u16 = 5;
const MAX_HEADER_LIST_SIZE: u16 = 6;

/// The settings that members announce, in order: Conclave's, Conclave's with hyper, and etcd's in three variants.
const SETTINGS_OF_MEMBERS: [&[u16]; 5] = [
    &[MAX_CONCURRENT_STREAMS, INITIAL_WINDOW_SIZE, MAX_HEADER_LIST_SIZE],
    &[MAX_CONCURRENT_STREAMS, INITIAL_WINDOW_SIZE, MAX_FRAME_SIZE, MAX_HEADER_LIST_SIZE],
    &[MAX_FRAME_SIZE, MAX_CONCURRENT_STREAMS],
    &[MAX_FRAME_SIZE],
    &[],
];
/// By default, a member allows at least this many streams, and a balancer far fewer.
const MIN_STREAMS_OF_MEMBERS: u32 = 65_536;

/// Fails if the frame refuses the connection, as that of a starting member does.
pub(super) fn check(frame: &[u8]) -> Result<(), String> {
    match (frame.get(FRAME_TYPE_OFFSET), frame.get(DEBUG_DATA_OFFSET..)) {
        (Some(&GOAWAY), Some(reason @ [_, ..])) => Err(String::from_utf8_lossy(reason).into_owned()),
        (Some(&GOAWAY), _) => Err("the server does not accept requests".to_owned()),
        // The first request reports any other failure, with its cause.
        _ => Ok(()),
    }
}

/// Returns whether a member sent the frame, and not a gRPC balancer. In doubt it returns false, which only costs some
/// repeated requests.
pub(super) fn is_from_member(frame: &[u8]) -> bool {
    let [0, 0, length, SETTINGS, ..] = *frame else { return false };
    let Some(payload) = frame.get(FRAME_HEADER_BYTES..FRAME_HEADER_BYTES + usize::from(length)) else { return false };

    let mut names = Vec::new();
    for &[high, low, value @ ..] in payload.as_chunks::<6>().0 {
        let name = u16::from_be_bytes([high, low]);
        if name == MAX_CONCURRENT_STREAMS && u32::from_be_bytes(value) < MIN_STREAMS_OF_MEMBERS {
            return false;
        }
        names.push(name);
    }
    SETTINGS_OF_MEMBERS.contains(&names.as_slice())
}
