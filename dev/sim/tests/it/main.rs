//! All tests of the simulator from outside, in one program: a few seeds of its own worlds, and groups of which half is
//! another implementation.

mod mixed;
mod seeds;
