"""Captures a node's network until the input ends. Prints the bytes seen, and whether the given text was among them."""

import select
import socket
import sys

ETH_P_ALL, SO_RCVBUFFORCE = 3, 33

marker, seen, is_found = sys.argv[1].encode(), 0, False
with socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(ETH_P_ALL)) as capture:
    capture.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 256 << 20)
    capture.bind(("eth0", 0))
    print("ready", flush=True)
    while capture in select.select([capture, sys.stdin], [], [])[0]:
        packet = capture.recv(1 << 20)
        seen += len(packet)
        is_found |= marker in packet
print(seen, is_found)
