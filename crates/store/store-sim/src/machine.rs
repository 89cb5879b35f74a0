//! A machine whose process can be started, paused and killed.

use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::Arc;

use lifecycle::Shutdown;
use rpc::{Handler, Port, PortServer, Protocols};
use tls::ServerStream;
use tokio::runtime::Handle;
use tokio::task::{JoinHandle, JoinSet};

use crate::disk::SimulatedDisk;
use crate::world::{Hardware, Process, World};

/// A handle to a machine. Only code on the client's machine may start, pause or kill its process.
#[derive(Clone)]
pub struct Machine(Arc<Hardware>);

impl Machine {
    /// Adds the machine with the address `10.0.0.number`.
    pub fn new(number: u8) -> Self {
        let world = World::current();
        world.last_machine.update(|last| last.max(number));
        Self(world.hardware(Ipv4Addr::new(10, 0, 0, number)))
    }

    /// Adds a machine with an address that no other has had.
    pub fn at_next_address() -> Self {
        Self::new(World::current().last_machine.get() + 1)
    }

    /// Its address.
    pub fn ip(&self) -> Ipv4Addr {
        self.0.ip
    }

    /// The address of one of its ports.
    pub fn address(&self, port: u16) -> SocketAddr {
        (self.ip(), port).into()
    }

    /// Its disk, for the options of the write-ahead log.
    pub fn disk(&self) -> Arc<SimulatedDisk> {
        self.0.disk.clone()
    }

    /// Runs a task in its process. Starts the machine and the process if necessary.
    pub fn spawn<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        self.runtime().spawn(task)
    }

    pub(crate) fn runtime(&self) -> Handle {
        let world = World::current();
        let mut processes = world.processes.borrow_mut();
        let index = self.position(&processes).unwrap_or_else(|| {
            self.0.network.set_powered(self.ip(), true);
            processes.push(Process::new(self.0.clone()));
            processes.len() - 1
        });
        processes[index].runtime.handle().clone()
    }

    /// Opens a port, and returns the task that serves it as [`rpc::serve`] would. Dropping that closes
    /// the port and its connections.
    pub fn serve(
        &self,
        port: u16,
        handler: Arc<dyn Handler>,
        mut shutdown: Shutdown,
    ) -> impl Future<Output = ()> + Send + use<> {
        let mut listener = self.0.network.listen(SocketAddrV4::new(self.ip(), port));
        let server = PortServer::new(Port::plain(Protocols::Http1Or2), handler, shutdown.clone());
        async move {
            let mut connections = JoinSet::new();
            loop {
                tokio::select! {
                    biased;
                    () = shutdown.requested() => break,
                    Some(_) = connections.join_next() => {}
                    Some((stream, client)) = listener.recv() => {
                        let stream = ServerStream::simulated(Box::new(stream));
                        connections.spawn(server.serve(stream, (client, 0).into()));
                    }
                }
            }
            drop(listener);
            connections.join_all().await;
        }
    }

    /// Stops or continues the process, like `SIGSTOP` and `SIGCONT`. Its ports stay open.
    pub fn set_paused(&self, is_paused: bool) {
        let world = World::current();
        let mut processes = world.processes.borrow_mut();
        if let Some(index) = self.position(&processes) {
            processes[index].is_paused = is_paused;
        }
    }

    /// Like `kill -9`: all tasks end at once, the connections close, and new ones are refused.
    pub fn kill(&self) {
        let world = World::current();
        let mut processes = world.processes.borrow_mut();
        if let Some(index) = self.position(&processes) {
            processes.remove(index).runtime.shutdown_background();
        }
        self.0.disk.interrupt();
    }

    /// Like [`Self::kill`], but the machine is silent until its next start, and its log loses some of
    /// what was not synced.
    pub fn cut_power(&self) {
        self.0.network.set_powered(self.ip(), false);
        self.kill();
        self.0.disk.lose_unsynced();
    }

    fn position(&self, processes: &[Process]) -> Option<usize> {
        processes.iter().position(|it| it.hardware.ip == self.ip())
    }
}
