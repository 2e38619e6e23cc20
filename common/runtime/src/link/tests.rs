use tokio::io::{DuplexStream, duplex};

use super::*;

const TEST_FRAME_BYTES_MAX: usize = 1_024;

fn over<Out, In: DeserializeOwned + Send + 'static>(stream: DuplexStream) -> Link<Out, In> {
    let stream: Box<dyn Transport> = Box::new(stream);
    Link::start(async { Some(stream) }, TEST_FRAME_BYTES_MAX, "test".parse().unwrap(), None, Cut::NEVER)
}

/// A message in wire format: a length prefix, then the frame.
fn framed(message: &impl Serialize) -> Vec<u8> {
    let frame = codec::encode(&Frame::Message(message, Cause::default()));
    [&u32::try_from(frame.len()).unwrap().to_be_bytes()[..], &frame].concat()
}

#[tokio::test]
async fn a_slow_message_arrives_while_a_silent_link_closes() {
    let (near, mut peer) = duplex(16_384);
    let mut slow: Link<(), String> = over(near);
    let (near, _silent_peer) = duplex(16_384);
    let mut silent: Link<(), String> = over(near);
    let text = "x".repeat(15);
    let frame = codec::encode(&Frame::Message(&text, Cause::default()));
    peer.write_u32(frame.len().try_into().unwrap()).await.unwrap();
    for byte in frame {
        tokio::time::sleep(PING_EVERY).await;
        peer.write_u8(byte).await.unwrap();
    }
    assert_eq!(slow.receive().await.unwrap().0, text);
    assert!(slow.partly_received_at().is_some());
    assert!(silent.receive().await.is_none());
}

#[tokio::test]
async fn a_call_ends_with_its_own_reply_or_with_its_link() {
    let (near, far) = duplex(4_096);
    let caller: Link<(u8, ReplyTo<u8>), ()> = over(near);
    let mut callee: Link<(), (u8, ReplyTo<u8>)> = over(far);
    let [first, second, lost] = [1, 2, 3].map(|number| caller.call(move |to| (number, to), None));
    let mut calls = Vec::new();
    for _ in 0..3 {
        calls.push(callee.receive().await.unwrap().0);
    }
    for (number, to) in calls.into_iter().take(2).rev() {
        callee.reply(to, &(number * 10));
    }
    assert_eq!((first.await, second.await), (Ok(10), Ok(20)));
    drop(callee);
    let closed = Err(CallError::Broken("the connection closed".into()));
    assert_eq!(lost.await, closed);
    assert_eq!(caller.call(|to| (4, to), None).await, closed, "a call on a closed link fails too");
}

#[tokio::test]
async fn a_full_queue_of_outgoing_messages_arrives_in_order() {
    let (near, far) = duplex(4_096);
    let sender: Link<(usize, String), ()> = over(near);
    let mut receiver: Link<(), (usize, String)> = over(far);
    // Together they exceed the buffers on both sides. Nothing is written until this task yields.
    let message = |number| (number, "x".repeat(2 * READ_BYTES / QUEUED_FRAMES_MAX));
    (0..QUEUED_FRAMES_MAX).for_each(|number| sender.send(&message(number), None));
    for number in 0..QUEUED_FRAMES_MAX {
        assert_eq!(receiver.receive().await.unwrap().0, message(number));
    }
}

#[tokio::test]
async fn incoming_messages_wait_while_their_queue_is_full() {
    let count = 2 * QUEUED_FRAMES_MAX + 1;
    let bytes: Vec<u8> = (0..count).flat_map(|number| framed(&number)).collect();
    let (near, mut far) = duplex(bytes.len());
    let mut link: Link<(), usize> = over(near);
    far.write_all(&bytes).await.unwrap();
    while link.is_open() && link.incoming.capacity() > 0 {
        tokio::task::yield_now().await;
    }
    for number in 0..count {
        assert_eq!(link.receive().await.unwrap().0, number);
    }
}

#[test]
fn a_frame_is_taken_only_if_it_is_complete_and_within_the_limit() {
    let bytes = framed(&"text");
    let length = bytes.len() - LENGTH_BYTES;
    let frame = &bytes[LENGTH_BYTES..];
    let mut buffer = BytesMut::from(&[&bytes[..], &bytes[..bytes.len() - 1]].concat()[..]);
    assert_eq!(next_frame(&mut buffer, length).unwrap().unwrap(), frame);
    assert_eq!(next_frame(&mut buffer, length).unwrap(), None);
    // The length prefix alone is enough to reject it, so a peer cannot make this side buffer an oversized frame.
    let error = next_frame(&mut buffer, length - 1).unwrap_err().to_string();
    assert_eq!(error, format!("a frame of {length} bytes exceeds the limit of {}", length - 1));
}

#[tokio::test]
async fn a_full_queue_drops_periodic_messages_and_closes_the_link_for_others() {
    let (near, _far) = duplex(1);
    let link: Link<u8, ()> = over(near);
    (0..2 * QUEUED_FRAMES_MAX).for_each(|_| link.offer(&1));
    assert!(link.is_open());
    (0..QUEUED_FRAMES_MAX).for_each(|_| link.send(&1, None));
    assert!(!link.is_open());
}

#[tokio::test]
async fn an_invalid_frame_closes_the_link() {
    let too_large = u32::try_from(TEST_FRAME_BYTES_MAX + 1).unwrap().to_be_bytes();
    for bytes in [&too_large[..], &[0xff; 4], &[0, 0, 0, 0], &[0, 0, 0, 2, 1, 9]] {
        let (near, mut far) = duplex(4_096);
        let mut link: Link<(), ()> = over(near);
        far.write_all(bytes).await.unwrap();
        assert!(link.receive().await.is_none());
        assert!(!link.shared.pulse.lock().is_dead(Instant::now()), "{bytes:?}");
    }
}
