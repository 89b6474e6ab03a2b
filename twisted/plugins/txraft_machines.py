"""Registers the state machines that ship with txraft. Twisted imports this file often, so it must import little."""

from txraft.config.plugins import NamedMachine
from txraft.kv.plugin import KeyValuePlugin

kv = KeyValuePlugin()
coordinator = NamedMachine("coordinator", "Locks, job queues and schedules.", "txraft.parts:Coordinator")
