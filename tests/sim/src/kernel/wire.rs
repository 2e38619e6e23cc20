//! The messages between the kernel and the runtime of a process. They must match `preload/runtime.h`.

use std::io::{self, Read};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// The binary started, possibly through an exec.
    Start,
    /// All threads are blocked. The value is the earliest deadline, by the machine's clock.
    Idle,
    /// The value is an address.
    Listen,
    /// The value is an address, and the bytes are the idle time before a keepalive probe, or 0 for none.
    Connect,
    Connected,
    /// For a listener. The value is the new socket, and the bytes are the address of the peer.
    Accepted,
    /// From a process, the value is 1 if its write was cut short.
    Data,
    /// Flow control: the value is how many more bytes the peer may send.
    Room,
    /// The sender sends no more data.
    End,
    Close,
    /// The value is an `errno`.
    Failed,
    /// The value is the signal number.
    Signal,
}

const KINDS: [Kind; 12] = {
    use Kind::*;
    [Start, Idle, Listen, Connect, Connected, Accepted, Data, Room, End, Close, Failed, Signal]
};

#[derive(Debug)]
pub(super) struct Message {
    pub(super) kind: Kind,
    pub(super) socket: i64,
    pub(super) value: i64,
    pub(super) bytes: Vec<u8>,
}

impl Message {
    pub(super) fn new(kind: Kind, socket: i64, value: i64) -> Self {
        Self { kind, socket, value, bytes: Vec::new() }
    }

    pub(super) fn read(input: &mut impl Read) -> io::Result<Self> {
        let mut head = [[0; 8]; 4];
        input.read_exact(head.as_flattened_mut())?;
        let [kind, socket, value, length] = head.map(i64::from_ne_bytes);
        let mut bytes = vec![0; length as usize];
        input.read_exact(&mut bytes)?;
        Ok(Self { kind: KINDS[kind as usize], socket, value, bytes })
    }

    pub(super) fn append_to(&self, output: &mut Vec<u8>) {
        append_words(output, &[self.kind as i64, self.socket, self.value, self.bytes.len() as i64]);
        output.extend(&self.bytes);
    }
}

pub(super) fn append_words(output: &mut Vec<u8>, words: &[i64]) {
    output.extend(words.iter().flat_map(|word| word.to_ne_bytes()));
}
