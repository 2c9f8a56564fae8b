//! Measures the kernel's cost of sending to many connections, which is a lower bound on the cost of fan-out.
//!
//! One thread sends a few bytes on each connection, then reads them at the other ends, without a server or wake-ups.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::time::Instant;

use crate::append::cpu_us;

#[derive(clap::Args)]
pub struct Args {
    /// Number of connections. Each uses two file descriptors.
    #[arg(long, default_value_t = 9_900)]
    connections: usize,
    /// Bytes sent per connection in each round.
    #[arg(long, default_value_t = 64)]
    bytes: usize,
    #[arg(long, default_value_t = 10)]
    rounds: usize,
}

pub fn run(args: Args) -> Result<(), String> {
    let count = args.connections;
    let describe_error =
        |e: io::Error| format!("{count} connections: {e}; see `ulimit -n`, or pass fewer --connections");
    let mut pairs = connect(count).map_err(describe_error)?;
    let (message, mut buf) = (vec![7; args.bytes], vec![0; args.bytes]);
    println!("| sent after ms | read after ms | CPU us per send | CPU us per read |");
    println!("|---:|---:|---:|---:|");
    for _ in 0..args.rounds {
        let (start, cpu_at_start) = (Instant::now(), cpu_us());
        for (sender, _) in &mut pairs {
            sender.write_all(&message).map_err(describe_error)?;
        }
        let (send_time, cpu_after_send) = (start.elapsed(), cpu_us());
        for (_, receiver) in &mut pairs {
            receiver.read_exact(&mut buf).map_err(describe_error)?;
        }
        let (read_time, cpu_after_read) = (start.elapsed(), cpu_us());
        println!(
            "| {:.1} | {:.1} | {:.2} | {:.2} |",
            send_time.as_secs_f64() * 1e3,
            read_time.as_secs_f64() * 1e3,
            (cpu_after_send - cpu_at_start) / count as f64,
            (cpu_after_read - cpu_after_send) / count as f64,
        );
    }
    Ok(())
}

fn connect(count: usize) -> io::Result<Vec<(TcpStream, TcpStream)>> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let address = listener.local_addr()?;
    let connect_pair = |_| {
        let receiver = TcpStream::connect(address)?;
        let (sender, _) = listener.accept()?;
        sender.set_nodelay(true)?;
        Ok((sender, receiver))
    };
    (0..count).map(connect_pair).collect()
}
