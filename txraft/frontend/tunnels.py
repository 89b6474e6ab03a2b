"""What txraft's own ports need to pass calls to the leader through `Host.tunnels`. It isn't public."""

from txraft.node.requests.tunnels import FULL_BYTES, IDLE_TICKS, Tunnel

__all__ = ["FULL_BYTES", "IDLE_TICKS", "Tunnel"]
