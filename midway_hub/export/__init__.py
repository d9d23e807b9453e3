"""Export to ONNX, OpenVINO and torch.export (`writing`), and inference with the exported files (`runtime`)."""
