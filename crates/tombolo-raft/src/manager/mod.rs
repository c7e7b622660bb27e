//! The task that founds the group, starts and stops this node's seat, changes the voters, and
//! compacts the log.

mod publishing;
mod seat;
mod seating;
mod state;
mod tick;
