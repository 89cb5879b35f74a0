//! Tests that the faults have the effects that the store's tests rely on.

use std::io::ErrorKind;
use std::net::SocketAddrV4;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use crate::{CLIENT, Flow, Machine, network, run};

const A_WHILE: Duration = Duration::from_secs(10);

fn echo(machine: &Machine) -> SocketAddrV4 {
    let address = SocketAddrV4::new(machine.ip(), 7);
    let mut listener = network().listen(address);
    machine.spawn(async move {
        let (mut input, mut output) = tokio::io::split(listener.recv().await.unwrap().0);
        tokio::io::copy(&mut input, &mut output).await
    });
    address
}

#[test]
fn a_connection_outlives_a_one_way_partition_and_a_pause() {
    run(1, async {
        let machine = Machine::new(1);
        let mut stream = network().connect(CLIENT, echo(&machine)).await.unwrap();
        network().set_flow(machine.ip(), CLIENT, Flow::Held);
        stream.write_u8(1).await.unwrap();
        assert!(timeout(A_WHILE, stream.read_u8()).await.is_err());
        machine.set_paused(true);
        stream.write_u8(2).await.unwrap();
        network().set_flow(machine.ip(), CLIENT, Flow::Free);
        assert_eq!(stream.read_u8().await.unwrap(), 1);
        assert!(timeout(A_WHILE, stream.read_u8()).await.is_err());
        machine.set_paused(false);
        assert_eq!(stream.read_u8().await.unwrap(), 2);
    });
}

#[test]
fn a_killed_process_refuses_connections_and_a_machine_without_power_is_silent() {
    run(1, async {
        let machine = Machine::new(1);
        let address = echo(&machine);
        let mut stream = network().connect(CLIENT, address).await.unwrap();
        machine.kill();
        assert_eq!(
            stream.read_u8().await.unwrap_err().kind(),
            ErrorKind::UnexpectedEof
        );
        let refused = network().connect(CLIENT, address).await.map(drop);
        assert_eq!(refused.unwrap_err().kind(), ErrorKind::ConnectionRefused);
        machine.cut_power();
        assert!(
            timeout(A_WHILE, network().connect(CLIENT, address))
                .await
                .is_err()
        );
    });
}
