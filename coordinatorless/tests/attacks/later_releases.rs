//! A later release of the same protocol sends kinds of frame, message and request that this one does not know.

use coordinatorless::net::{Request, Response};
use coordinatorless::notice::Notice;
use coordinatorless::types::Leave;
use coordinatorless::wire::{Body, Canonical};

use crate::stranger::{Stranger, key};
use crate::swarm::{self, run_of, until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unknown_frames_and_messages_are_passed_over_and_the_link_stays() {
    let peer = &swarm::start(&run_of(1)).await[0];
    let later = Stranger::new(1, peer.run).await;
    let mut link = later.link(&peer.addr).await.unwrap();
    let mut frame = key(1).sign(&Body::Leave(Leave { slot: peer.slot() })).to_frame();
    let mut unknown = frame.clone();
    unknown[2] = 100;
    for _ in 0..20 {
        assert!(link.send(9, b"a new kind of frame").await);
        assert!(link.send(0, &unknown).await);
        assert!(link.send(0, &[0x80 | 100; 200]).await);
    }
    // A link keeps its order, so the refusal of this forged message shows that the peer has read all before it.
    frame[40] ^= 1;
    assert!(link.send(0, &frame).await);
    let is_forged = |notice: &Notice| matches!(notice, Notice::Rejected { reason, .. } if reason.contains("signature"));
    until("the forged message is refused", || peer.heard(is_forged) > 0).await;
    assert_eq!(peer.heard(|notice| matches!(notice, Notice::Rejected { .. })), 1);
    assert!(link.connection.close_reason().is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unknown_request_gets_the_answer_unknown() {
    let peer = &swarm::start(&run_of(1)).await[0];
    let later = Stranger::new(1, peer.run).await;
    let connection = later.connect(&peer.addr, "sync").await.unwrap();
    let mut question = Request::Status.to_canonical();
    question[0] = 100;
    let (mut send, mut receive) = connection.open_bi().await.unwrap();
    send.write_all(&(question.len() as u32).to_le_bytes()).await.unwrap();
    send.write_all(&question).await.unwrap();
    let answer = receive.read_to_end(4096).await.unwrap();
    assert_eq!(Response::from_canonical(&answer[4..]), Ok(Response::Unknown));
}
