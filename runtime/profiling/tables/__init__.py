"""Profiles from tables of measurements, without the hardware and without the network.

CSV file --cells.py--> rows --own_form.py or published.py--> BlockMeasurement, one for each
measurement --assemble.py--> Profile
"""
