"""Tests of `drlctl cameras`, its receivers and views, and of `drlctl.infer_video`."""
