//! Divides the clients of a mix among the threads of a run.

use std::ops::Range;

use crate::plan::mix::{Group, Mix};

/// One of `count` threads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shard {
    pub index: u64,
    pub count: u64,
}

#[derive(Clone, Copy, Debug)]
pub struct Client {
    /// The client's index in `Clients::all`.
    pub index: usize,
    /// The index of its group in `Clients::groups`.
    pub group: usize,
    pub connection: usize,
    /// Its number among the group's clients in all threads.
    pub number: usize,
}

/// The part of a group that one thread runs.
pub struct LocalGroup<'a> {
    pub spec: &'a Group,
    /// The thread's position among the threads that run a part of the group.
    pub shard: Shard,
    pub clients: Range<usize>,
}

pub struct LocalConnection {
    /// Its number among the connections of all threads.
    pub number: usize,
    pub group: usize,
    pub clients: Vec<usize>,
}

/// The clients of one thread.
#[derive(Default)]
pub struct Clients<'a> {
    pub all: Vec<Client>,
    pub groups: Vec<LocalGroup<'a>>,
    pub connections: Vec<LocalConnection>,
}

impl<'a> Clients<'a> {
    /// The connections of all groups go to the threads in turn, and the clients of a group go to
    /// its connections in turn.
    pub fn of_thread(mix: &'a Mix, thread: usize, thread_count: usize) -> Clients<'a> {
        let mut clients = Clients::default();
        let mut first_number = 0;
        for spec in &mix.groups {
            let position = (thread + thread_count - first_number % thread_count) % thread_count;
            if position < spec.connections() {
                clients.add_group(spec, first_number, position, thread_count);
            }
            first_number += spec.connections();
        }
        clients
    }

    fn add_group(&mut self, spec: &'a Group, first_number: usize, position: usize, step: usize) {
        let group = self.groups.len();
        let first_connection = self.connections.len();
        for offset in (position..spec.connections()).step_by(step) {
            let number = first_number + offset;
            self.connections.push(LocalConnection { number, group, clients: Vec::new() });
        }

        let first_client = self.all.len();
        for number in 0..spec.clients {
            let offset = number % spec.connections();
            if offset % step == position {
                let index = self.all.len();
                let connection = first_connection + offset / step;
                self.all.push(Client { index, group, connection, number });
                self.connections[connection].clients.push(index);
            }
        }

        let shard = Shard { index: position as u64, count: step.min(spec.connections()) as u64 };
        self.groups.push(LocalGroup { spec, shard, clients: first_client..self.all.len() });
    }

    pub fn spec_of(&self, client: Client) -> &'a Group {
        self.groups[client.group].spec
    }

    /// The clients whose group meets a condition.
    pub fn select(&self, is_selected: impl Fn(&Group) -> bool) -> Vec<Client> {
        self.all.iter().copied().filter(|client| is_selected(self.spec_of(*client))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_client_and_each_connection_belongs_to_one_thread() {
        let groups = "groups = [{ clients = 1 }, { clients = 11, connections = 4 }]";
        let mix: Mix = toml::from_str(groups).unwrap();

        for thread_count in 1..=5 {
            let mut numbers = Vec::new();
            let mut connections = Vec::new();
            for thread in 0..thread_count {
                let clients = Clients::of_thread(&mix, thread, thread_count);
                assert!(!clients.all.is_empty());
                let large_group = clients.select(|group| group.clients == 11);
                numbers.extend(large_group.iter().map(|client| client.number));
                connections.extend(clients.connections.iter().map(|connection| connection.number));
            }

            numbers.sort_unstable();
            connections.sort_unstable();
            assert_eq!((numbers, connections), (Vec::from_iter(0..11), Vec::from_iter(0..5)));
        }
    }
}
