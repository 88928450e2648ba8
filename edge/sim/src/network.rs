//! Connections between edges and primaries. Each delivers in order, and its two ends learn of its end at different
//! times.

use flexlog_edge::message::{Answer, Request};
use flexlog_edge::primary::{Connection, Event};

use crate::Time;
use crate::world::World;

pub(crate) struct Link {
    site: usize,
    primary: usize,
    /// The incarnation of that primary.
    incarnation: u64,
    /// The arrival time of the last message in each direction.
    last_request_at: Time,
    last_answer_at: Time,
    /// Whether requests in flight are lost.
    drops_requests: bool,
    is_welcomed: bool,
    is_closed: bool,
}

impl World {
    pub(crate) fn connect(&mut self, site: usize) {
        let primary = if self.should_inject(20) { self.rng.below(self.primaries.len()) } else { self.checker.leader };
        let link = self.links.len();
        let incarnation = self.primaries[primary].incarnation;
        self.links.push(Link {
            site,
            primary,
            incarnation,
            last_request_at: 0,
            last_answer_at: 0,
            drops_requests: false,
            is_welcomed: false,
            is_closed: false,
        });
        self.edges[site].link = Some(link);
        self.edges[site].last_message_at = self.now;
        self.send_to_primary(link, Event::Connected(Connection(link as u64)));
    }

    /// The edge closes its connection. Its earlier requests may still arrive.
    pub(crate) fn disconnect(&mut self, site: usize) {
        let Some(link) = self.edges[site].link.take() else { return };
        self.trace_event(format_args!("edge {site} disconnects"));
        self.links[link].drops_requests = self.rng.percent(25);
        self.edges[site].edge.disconnected();
        let pause = self.rng.within(1..40);
        self.after(pause, move |world| {
            world.connect(site);
            Ok(())
        });
    }

    /// Delays the edge's further requests. The edge soon closes the connection.
    pub(crate) fn stall(&mut self, site: usize) {
        let Some(link) = self.edges[site].link else { return };
        self.count("stalls");
        let longest = self.rng.pick(&[300, 1000, 2500]);
        self.links[link].last_request_at =
            self.links[link].last_request_at.max(self.now + self.rng.within(50..longest));
        let timeout = self.rng.within(20..300);
        self.after(timeout, move |world| {
            if world.edges[site].link == Some(link) {
                world.disconnect(site);
            }
            Ok(())
        });
    }

    pub(crate) fn request(&mut self, site: usize, request: Request) {
        self.trace_event(format_args!("edge {site} sends {request:?}"));
        if let Some(link) = self.edges[site].link {
            self.send_to_primary(link, Event::Request(Connection(link as u64), request));
        }
    }

    fn arrival(&mut self, link: usize) -> Time {
        let latency = self.edges[self.links[link].site].latency;
        self.now + latency + self.rng.within(0..latency + 1)
    }

    fn send_to_primary(&mut self, link: usize, event: Event) {
        self.links[link].last_request_at = self.arrival(link).max(self.links[link].last_request_at);
        self.after(self.links[link].last_request_at - self.now, move |world| {
            let Link { primary, incarnation, drops_requests, is_closed, .. } = world.links[link];
            if !world.primaries[primary].is_alive(incarnation) {
                world.close(link);
            } else if !drops_requests && !is_closed {
                let event = world.tamper_with_event(primary, event);
                return world.send_event(primary, incarnation, event);
            }
            Ok(())
        });
    }

    /// `None` is the connection's end.
    fn send_to_edge(&mut self, link: usize, answer: Option<Answer>) {
        let site = self.links[link].site;
        if self.links[link].is_closed || self.edges[site].link != Some(link) {
            return;
        }
        self.links[link].last_answer_at = self.arrival(link).max(self.links[link].last_answer_at);
        self.after(self.links[link].last_answer_at - self.now, move |world| {
            match (world.edges[site].link == Some(link), answer) {
                (true, Some(answer)) => return world.deliver(site, answer),
                (true, None) => world.disconnect(site),
                (false, _) => {}
            }
            Ok(())
        });
    }

    pub(crate) fn answer(&mut self, link: usize, answer: Answer) {
        self.links[link].is_welcomed |= matches!(answer, Answer::Welcome(_));
        self.send_to_edge(link, Some(answer));
    }

    pub(crate) fn answer_all(&mut self, primary: usize, answer: &Answer) {
        for site in 0..self.edges.len() {
            let is_connected = |link: &usize| self.links[*link].primary == primary && self.links[*link].is_welcomed;
            if let Some(link) = self.edges[site].link.filter(is_connected) {
                self.send_to_edge(link, Some(answer.clone()));
            }
        }
    }

    pub(crate) fn close(&mut self, link: usize) {
        self.send_to_edge(link, None);
        self.links[link].is_closed = true;
    }

    pub(crate) fn close_all(&mut self, primary: usize) {
        for link in 0..self.links.len() {
            if self.links[link].primary == primary {
                self.close(link);
            }
        }
    }
}
