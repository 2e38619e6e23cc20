use axum::{Router, extract::Request, routing::get};
use bazaar_protocol::internal::{ClientHello, Protocol};
use tokio::{
    io::{DuplexStream, duplex},
    net::TcpListener,
};

use super::*;
use crate::{ApiFailure, HttpLimits, security::tls::Identity};

const TEST_FRAME_BYTES_MAX: usize = 1_024;

pub(super) fn over<Out, In: DeserializeOwned + Send + 'static>(stream: DuplexStream) -> Link<Out, In> {
    let stream: Box<dyn Transport> = Box::new(stream);
    Link::start(async { Some(stream) }, TEST_FRAME_BYTES_MAX, "test".parse().unwrap(), None, Cut::NEVER)
}

/// A replica's end of a link, with the hello that opened it.
pub(super) type Accepted = (Hello<ClientHello>, Link<<ClientHello as Protocol>::Down, <ClientHello as Protocol>::Up>);

/// Listens as replica `id` of `cluster`. Returns its address, and the links that it accepts.
pub(super) async fn replica(id: u64, cluster: &str) -> (String, mpsc::UnboundedReceiver<Accepted>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let cluster: ClusterId = cluster.parse().unwrap();
    let (accepted, links) = mpsc::unbounded_channel();
    let accept = move |request: Request| async move {
        let hello = Hello::<ClientHello>::of(&request, Identity::Replica(id), &cluster)?;
        let (response, link) = hello.accept(&cluster);
        let _ = accepted.send((hello, link));
        Ok::<_, ApiFailure>(response)
    };
    let routes = Router::new().route(ClientHello::PATH, get(accept));
    tokio::spawn(crate::serve(listener, routes, HttpLimits::default(), CancellationToken::new()));
    (address, links)
}

/// A link whose connection never opens, so that a test can play the part of its tasks.
pub(super) fn unconnected<Out>(local_ip: Option<IpAddr>) -> Link<Out, ()> {
    Link::start(std::future::pending(), TEST_FRAME_BYTES_MAX, "test".parse().unwrap(), local_ip, Cut::NEVER)
}

/// A message in wire format: a length prefix, then the frame.
fn framed(message: &impl Serialize) -> Vec<u8> {
    with_length(&Frame::Message(message, Cause::default()))
}

fn with_length(frame: &Frame<impl Serialize>) -> Vec<u8> {
    let frame = codec::encode(frame);
    [&u32::try_from(frame.len()).unwrap().to_be_bytes()[..], &frame].concat()
}

#[tokio::test]
async fn a_slow_message_arrives_while_a_silent_link_closes() {
    let (near, mut peer) = duplex(16_384);
    let mut slow: Link<(), String> = over(near);
    let (near, mut silent_peer) = duplex(16_384);
    let mut silent: Link<(), String> = over(near);
    let sent_at = Duration::from_secs(7);
    peer.write_all(&with_length(&Frame::<()>::Ping { sent_at, padding: Bytes::new() })).await.unwrap();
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
    assert!(silent.is_awaited());

    drop(slow);
    let mut written = Vec::new();
    peer.read_to_end(&mut written).await.unwrap();
    let pong = with_length(&Frame::<()>::Pong { sent_at });
    assert!(written.windows(pong.len()).any(|bytes| bytes == pong), "a pong has the time of its ping");

    let mut pings = BytesMut::new();
    while silent_peer.read_buf(&mut pings).await.unwrap() > 0 {}
    for (number, frame) in (1..).zip(std::iter::from_fn(|| next_frame(&mut pings, usize::MAX).unwrap())) {
        let Ok(Frame::<()>::Ping { padding, sent_at }) = codec::decode(&frame) else { panic!("{frame:?}") };
        // Only the second ping may come early, to fall together with other timers.
        assert!(sent_at + 2 * PING_EVERY >= PING_EVERY * number, "ping {number} at {sent_at:?}");
        assert_eq!(padding.len(), if number % 10 == 0 { 1_500 } else { 0 }, "every tenth ping fills a packet");
    }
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
async fn a_call_carries_the_id_of_its_request_and_fails_if_its_reply_has_another_type() {
    let (near, far) = duplex(4_096);
    let caller: Link<ReplyTo<bool>, ()> = over(near);
    let mut callee: Link<(), ReplyTo<u8>> = over(far);
    let call = caller.call(|to| to, Some(&RequestContext::of(RequestId("abc".parse().unwrap()))));
    let (to, cause) = callee.receive().await.unwrap();
    assert_eq!(cause.scope("work", async { RequestId::current() }).await.unwrap().as_str(), "abc");
    callee.reply(to, &2);
    let reason = codec::decode::<bool>(&codec::encode(&2_u8)).unwrap_err().to_string();
    assert_eq!(call.await, Err(CallError::Broken(reason)));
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
    (0..QUEUED_FRAMES_MAX / 2).for_each(|_| link.send(&1, None));
    assert!(link.is_open(), "periodic messages leave half of the queue to others");
    link.send(&1, None);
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

#[tokio::test]
async fn a_closed_link_fails_its_calls_queues_nothing_and_has_no_round_trip() {
    let link: Link<ReplyTo<u8>, ()> = unconnected(None);
    link.shared.pulse.lock().measured(PING_EVERY);
    let call = link.call(|to| to, None);
    assert_eq!(link.round_trip(), Some(PING_EVERY));
    link.close();
    assert!(matches!(futures::FutureExt::now_or_never(call), Some(Err(CallError::Broken(_)))));
    assert_eq!(link.round_trip(), None);
    link.send(&ReplyTo(7, PhantomData), None);
    assert_eq!(link.shared.outgoing.capacity(), QUEUED_FRAMES_MAX - 1);
}

#[tokio::test]
async fn any_bytes_are_progress_unless_they_arrive_after_the_peer_has_given_up() {
    let link: Link<(), ()> = unconnected(None);
    assert_eq!((link.partly_received_bytes(), link.partly_received_at()), (0, None));
    let (received, mut messages) = mpsc::channel::<(String, Cause)>(8);
    let read = async |bytes: &[u8]| link.shared.read(bytes, &received, TEST_FRAME_BYTES_MAX).await;
    let bytes = framed(&"text");
    read(&bytes).await.unwrap();
    assert_eq!(messages.try_recv().unwrap().0, "text");
    assert_eq!((link.partly_received_bytes(), link.partly_received_at()), (0, None));

    link.shared.pulse.lock().pinged(Instant::now());
    assert!(link.is_awaited());
    read(&bytes[..5]).await.unwrap();
    assert!(!link.is_awaited() && link.partly_received_at().is_some());
    assert_eq!(link.partly_received_bytes(), 5);

    link.shared.pulse.lock().heard(Instant::now() - Duration::from_secs(4));
    assert_eq!(read(&bytes).await.unwrap_err().kind(), io::ErrorKind::TimedOut);
    assert!(messages.is_empty());
}

#[tokio::test]
async fn a_message_carries_the_id_of_its_request_up_to_a_limit() {
    for (bytes, is_kept) in [(REQUEST_ID_BYTES_MAX, true), (REQUEST_ID_BYTES_MAX + 1, false)] {
        let id = "a".repeat(bytes);
        let cause = Cause::of(Some(&RequestContext::of(RequestId(id.parse().unwrap()))));
        let found = cause.scope("work", async { RequestId::current() }).await;
        assert_eq!(found.as_ref().map(RequestId::as_str), is_kept.then_some(id.as_str()));
    }
}

#[tokio::test]
async fn a_round_trip_is_the_time_since_the_ping_that_a_pong_returns() {
    let link: Link<(), ()> = unconnected(None);
    let age = || link.shared.opened_at.elapsed();
    let sent_at = age();
    crate::testing::wait_until("time passes", || age() > sent_at + Duration::from_millis(1)).await;
    let before = age();
    link.shared.handle(Frame::<()>::Pong { sent_at });
    assert!((before..=age()).contains(&(sent_at + link.round_trip().unwrap())));
}

#[tokio::test]
async fn a_link_is_unstable_from_its_second_silence_on() {
    let link: Link<(), ()> = unconnected(None);
    // A time in the future stays recent, however slow the machine is.
    let now = Instant::now() + Duration::from_hours(1);
    for is_unstable in [false, true] {
        (0..10).for_each(|_| link.shared.pulse.lock().pinged(now));
        assert!(link.is_silent());
        link.shared.pulse.lock().heard(now);
        assert_eq!((link.is_silent(), link.is_unstable()), (false, is_unstable));
    }
}
