"""What loading and saving a network need beyond files: conversion, composition, cards and pushing."""
