"""GStreamer's RTSP server, as a program for the system's Python, which has the bindings.

    rtsp_server.py FILE.mkv HOST PORT tcp+udp|udp [USER:PASSWORD]

It prints its port, and ends with its standard input.
"""

import sys

import gi

gi.require_version("Gst", "1.0")
gi.require_version("GstRtsp", "1.0")
gi.require_version("GstRtspServer", "1.0")
from gi.repository import GLib, Gst, GstRtsp, GstRtspServer  # noqa: E402


def require_login(server, factory, login):
    token = GstRtspServer.RTSPToken()
    token.set_string("media.factory.role", "viewer")
    auth = GstRtspServer.RTSPAuth()
    auth.add_basic(GstRtspServer.RTSPAuth.make_basic(*login.split(":", 1)), token)
    server.set_auth(auth)

    permissions = GstRtspServer.RTSPPermissions()
    for permission in ("media.factory.access", "media.factory.construct"):
        permissions.add_permission_for_role("viewer", permission, allowed=True)
    factory.set_permissions(permissions)


def main(file, host, port, transports, login=""):
    Gst.init(None)
    factory = GstRtspServer.RTSPMediaFactory()
    packets = f'pushfilesrc location="{file}" ! matroskademux'  # like a camera, it cannot seek
    # With -1, GStreamer 1.22 repeats the parameter sets between the slices of a key frame.
    factory.set_launch(f"( {packets} ! rtph264pay name=pay0 pt=96 config-interval=1 )")
    if transports == "udp":
        factory.set_protocols(GstRtsp.RTSPLowerTrans.UDP)

    server = GstRtspServer.RTSPServer(address=host, service=port)
    if login:
        require_login(server, factory, login)
    server.get_mount_points().add_factory("/stream", factory)
    if not server.attach(None):
        sys.exit(f"cannot listen on {host}:{port}")
    print(server.get_bound_port(), flush=True)

    loop = GLib.MainLoop()
    GLib.io_add_watch(
        sys.stdin.fileno(), GLib.PRIORITY_DEFAULT, GLib.IO_HUP, lambda *_: loop.quit()
    )
    loop.run()


if __name__ == "__main__":
    main(*sys.argv[1:])
