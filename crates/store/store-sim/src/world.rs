//! The loop that advances all machines, and the simulation that the calling thread runs.

use std::cell::{Cell, RefCell};
use std::future::{pending, poll_fn};
use std::io;
use std::net::Ipv4Addr;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::{Duration, SystemTime};

use host::{BoxFuture, SimulatedHost, SimulatedStream};
use tokio::runtime::{Builder, Runtime};
use tokio::time::{Instant, advance, sleep, timeout, timeout_at};

use crate::disk::SimulatedDisk;
use crate::network::Network;

/// The address of the machine that runs the future given to [`run`].
pub const CLIENT: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 200);

/// The length of a step after one in which packets or writes moved, and otherwise. Timers fire on time
/// within a step, so a longer one only adds latency to the network and the disks.
const BUSY_STEP: Duration = Duration::from_millis(2);
const IDLE_STEP: Duration = Duration::from_millis(10);
/// A new runtime's clock starts at the real time and can only go forward, so virtual time starts this
/// far ahead.
const HEAD_START: Duration = Duration::from_secs(24 * 3600);
/// The wall clock at the start, as Unix time.
const WALL_CLOCK: Duration = Duration::from_secs(1_800_000_000);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const UNTIL_TIMEOUT: Duration = Duration::from_secs(30);

thread_local! {
    static WORLD: RefCell<Option<Rc<World>>> = RefCell::default();
}

pub(crate) struct World {
    seed: u64,
    origin: Instant,
    network: Network,
    current: Cell<Ipv4Addr>,
    /// The highest number that a machine has.
    pub(crate) last_machine: Cell<u8>,
    pub(crate) processes: RefCell<Vec<Process>>,
}

/// What a machine keeps when its process dies.
pub(crate) struct Hardware {
    pub(crate) ip: Ipv4Addr,
    pub(crate) network: Network,
    pub(crate) disk: Arc<SimulatedDisk>,
    origin: Instant,
}

/// The tasks of one machine.
pub(crate) struct Process {
    pub(crate) hardware: Arc<Hardware>,
    pub(crate) runtime: Runtime,
    pub(crate) is_paused: bool,
}

/// Runs a simulation until `main` completes.
pub fn run<T>(seed: u64, main: impl Future<Output = T>) -> T {
    let origin = Instant::now() + HEAD_START;
    let world = Rc::new(World {
        seed,
        origin,
        network: Network::new(seed, origin),
        current: Cell::new(CLIENT),
        last_machine: Cell::new(0),
        processes: RefCell::default(),
    });
    WORLD.set(Some(world.clone()));
    let _cleanup = Cleanup;
    let client = Process::new(world.hardware(CLIENT));
    let (mut main, mut output) = (pin!(main), None);
    let mut completion = poll_fn(|context| {
        output = Some(ready!(main.as_mut().poll(context)));
        Poll::Ready(())
    });
    world.run(&client, &mut completion);
    output.expect("`main` has completed")
}

/// The network of the running simulation.
pub fn network() -> Network {
    World::current().network.clone()
}

/// The virtual time since the simulation began.
pub fn elapsed() -> Duration {
    World::current().origin.elapsed()
}

/// The address of the machine that the caller runs on, or `None` outside a simulation.
pub fn current_ip() -> Option<Ipv4Addr> {
    WORLD.with_borrow(|world| Some(world.as_ref()?.current.get()))
}

/// Polls `check` until it returns something, for at most `limit` of virtual time.
pub async fn wait_for<T>(limit: Duration, mut check: impl AsyncFnMut() -> Option<T>) -> Option<T> {
    let polling = async {
        loop {
            if let Some(found) = check().await {
                return found;
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout(limit, polling).await.ok()
}

/// Like [`wait_for`], for a test.
///
/// # Panics
/// After 30 s of virtual time.
pub async fn until<T>(what: &str, check: impl AsyncFnMut() -> Option<T>) -> T {
    let found = wait_for(UNTIL_TIMEOUT, check).await;
    found.unwrap_or_else(|| panic!("timed out waiting for {what}"))
}

impl World {
    pub(crate) fn current() -> Rc<Self> {
        WORLD
            .with_borrow(Clone::clone)
            .expect("a simulation is running")
    }

    pub(crate) fn hardware(&self, ip: Ipv4Addr) -> Arc<Hardware> {
        Arc::new(Hardware {
            ip,
            network: self.network.clone(),
            disk: Arc::new(SimulatedDisk::new(
                self.seed ^ (u64::from(ip.to_bits()) << 32),
            )),
            origin: self.origin,
        })
    }

    /// Advances all machines until `main` completes.
    ///
    /// Generic code would be compiled in the caller's crate, which a debug build does not optimise.
    fn run(&self, client: &Process, main: &mut (dyn Future<Output = ()> + Unpin)) {
        let (mut now, mut length) = (self.origin, BUSY_STEP);
        loop {
            let end = now + length;
            if self.step(client, now, end, main) {
                return;
            }
            let mut is_busy = false;
            for process in self.processes.borrow().iter().filter(|it| !it.is_paused) {
                self.step(process, now, end, &mut pending::<()>());
                let _entered = process.runtime.enter();
                is_busy |= process.hardware.disk.step(end);
            }
            is_busy |= self.network.deliver(end);
            (now, length) = (end, if is_busy { BUSY_STEP } else { IDLE_STEP });
        }
    }

    /// Runs the tasks of `process`, and `main`, until the time is `end`. Returns whether `main` has
    /// completed.
    fn step(
        &self,
        process: &Process,
        start: Instant,
        end: Instant,
        main: &mut (dyn Future<Output = ()> + Unpin),
    ) -> bool {
        self.current.set(process.hardware.ip);
        host::simulate(Some(process.hardware.clone()));
        process.runtime.block_on(async {
            // The process is new, or was paused.
            let behind = start - Instant::now();
            if !behind.is_zero() {
                advance(behind).await;
            }
            timeout_at(end, main).await.is_ok()
        })
    }
}

impl Process {
    pub(crate) fn new(hardware: Arc<Hardware>) -> Self {
        let runtime = Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build();
        Self {
            hardware,
            runtime: runtime.expect("a runtime without I/O needs no resources"),
            is_paused: false,
        }
    }
}

impl SimulatedHost for Hardware {
    fn connect(&self, address: &str) -> BoxFuture<io::Result<Box<dyn SimulatedStream>>> {
        let (network, from, to) = (self.network.clone(), self.ip, address.parse());
        Box::pin(async move {
            let stream = network.connect(from, to.map_err(io::Error::other)?).await?;
            Ok(Box::new(stream) as Box<dyn SimulatedStream>)
        })
    }

    fn wait_for_disk(&self) -> BoxFuture<()> {
        Box::pin(self.disk.clone().wait())
    }

    fn wall_clock(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + WALL_CLOCK + self.origin.elapsed()
    }
}

/// Ends the thread's simulation, also after a panic.
struct Cleanup;

impl Drop for Cleanup {
    fn drop(&mut self) {
        drop(World::current().processes.take());
        host::simulate(None);
        WORLD.set(None);
    }
}
