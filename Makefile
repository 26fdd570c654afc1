# The course's own habits. Everything here is one cargo command; see README.md.

CARGO_TARGET_DIR ?= $(CURDIR)/target
export CARGO_TARGET_DIR

# `make PROFILE=quick` builds sooner, and its binaries are slower.
PROFILE := release
OUTPUT := $(CARGO_TARGET_DIR)/$(if $(filter dev test,$(PROFILE)),debug,$(PROFILE))

BINARIES := tinykv tinykv-server tinyscheduler-server

.PHONY: default dist dev test lint ci clean project1 project2 project2aa project2ab project2ac project2a project2b project2c \
	project3 project3a project3b project3c project4 project4a project4b project4c

default:
	cargo build --profile $(PROFILE) -p tinykv
	@mkdir -p bin
	@for binary in $(BINARIES); do install -m 755 "$(OUTPUT)/$$binary" bin/; done
	@echo "built: $(BINARIES:%=bin/%)"

# The same with link-time optimisation, which takes longer: one program that goes by the name it is started with.
dist:
	cargo build --profile dist -p tinykv --bin tinykv
	@mkdir -p bin
	@for binary in $(BINARIES); do install -m 755 "$(CARGO_TARGET_DIR)/dist/tinykv" bin/$$binary; done
	@echo "built: $(BINARIES:%=bin/%)"

# A whole cluster in one process; stop it with Ctrl-C.
dev:
	cargo run --profile quick -- dev

test:
	cargo test --workspace

lint:
	cargo xtask ci --only tidy --only fmt --only clippy --only doc

ci:
	cargo xtask ci

project1:
	cargo test -p storage --test it project1::

project2aa project2ab project2ac:
	cargo test -p raft --test it $@::

project2a:
	cargo test -p raft --test it $@::

project2b:
	cargo test -p raftstore --test it project2b::

project2c:
	cargo test -p raft --test it project2c::
	cargo test -p raftstore --test it project2c::

project2: project2a project2b project2c

project3a:
	cargo test -p raft --test it $@::

project3b:
	cargo test -p raftstore --test it project3b::

project3c:
	cargo test -p scheduler --test it $@::

project3: project3a project3b project3c

project4a project4b project4c:
	cargo test -p txn --test it $@::

project4:
	cargo test -p txn --test it project4

clean:
	rm -rf bin
	cargo clean
